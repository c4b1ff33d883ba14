"""Any bytes and any messages: a secure sum refuses them by a named error, and goes on.

FUZZ_EXAMPLES sets the number of examples of each test.
"""

import os
from functools import cache
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import hypothesis
import hypothesis.strategies as st
import numpy as np
import pytest

from research.aggregation.secure import messages
from research.aggregation.secure.evidence import DisputedShares, UselessShares
from research.aggregation.secure.messages import KINDS, ProtocolMessage, read, write
from research.aggregation.secure.record import AnsweredRounds
from research.secure_aggregation import MalformedMessage, Refused, decode, encode
from tests.aggregation.secure.conftest import SERVER, Play, identities, play, some_values

fuzz = hypothesis.settings(max_examples=int(os.environ.get("FUZZ_EXAMPLES", "60")))
COUNT, THRESHOLD = 4, 3
STAGES = st.integers(0, 4)


@cache
def values_of(kind: Any, known: tuple[bytes, ...] = ()) -> st.SearchStrategy[Any]:
    """Returns values of a type of the encoding. They contain the `known` bytes that fit."""
    if kind is int:
        return st.integers(0, COUNT) | st.integers(0, 2**32 - 1)
    if kind is bytes:
        return st.binary(max_size=90)
    if get_origin(kind) is Annotated:
        size = get_args(kind)[1]
        fitting = [text for text in known if len(text) == size]
        any_bytes = st.binary(min_size=size, max_size=size)
        return st.sampled_from(fitting) | any_bytes if fitting else any_bytes
    if get_origin(kind) is tuple:
        return st.lists(values_of(get_args(kind)[0], known), max_size=2).map(tuple)
    hints = get_type_hints(kind, include_extras=True)
    fields = (values_of(field, known) for field in hints.values())
    return st.tuples(*fields).map(lambda values: kind(*values))


@st.composite
def variants(draw: st.DrawFn, kind: Any, value: Any) -> Any:
    """Returns `value` with one part that is replaced, added or left out."""
    if get_origin(kind) is tuple and value and draw(st.integers(0, 3)):
        place = draw(st.integers(0, len(value) - 1))
        inner = draw(variants(get_args(kind)[0], value[place]))
        middle = draw(st.sampled_from([(inner,), (inner,), (), (value[place], inner)]))
        return (*value[:place], *middle, *value[place + 1 :])
    if isinstance(kind, type) and kind not in (int, bytes):
        hints = get_type_hints(kind, include_extras=True)
        changed = draw(st.sampled_from([*hints]))
        parts = {name: getattr(value, name) for name in hints}
        return kind(**parts | {changed: draw(variants(hints[changed], parts[changed]))})
    return draw(values_of(kind))


@fuzz
@hypothesis.given(st.data())
def test_any_bytes_are_refused_or_the_only_encoding_of_a_value(data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from([*KINDS, AnsweredRounds, DisputedShares, UselessShares]))
    encoded = b"".join(write(kind, data.draw(values_of(kind))))
    place = data.draw(st.integers(0, len(encoded)))
    text = encoded[:place] + data.draw(st.binary(max_size=9)) + encoded[place:]
    for attempt in (text, encoded[:place], data.draw(st.binary(max_size=200))):
        try:
            value, end = read(kind, attempt)
        except MalformedMessage:
            continue
        assert b"".join(write(kind, value)) == attempt[:end]


@fuzz
@hypothesis.given(st.data(), STAGES)
def test_strangers_do_not_disturb_the_server(data: st.DataObject, stage: int) -> None:
    """Strangers change messages on their way, and send new ones. The sum is right."""
    game = play(COUNT, THRESHOLD).until(stage)
    honest = [messages.sign(identities(COUNT)[n], m) for n, m in game.answer().items()]
    for _ in range(5):
        text = damaged(data, encode(data.draw(st.sampled_from(honest))), game)
        with pytest.raises(Refused):
            game.server.receive(decode(text))
    check_rest(game)


@fuzz
@hypothesis.given(st.data(), st.integers(1, 4))
def test_strangers_do_not_disturb_a_client(data: st.DataObject, stage: int) -> None:
    game = play(COUNT, THRESHOLD).until(stage)
    honest = encode(messages.sign(SERVER, game.inbox[0]))
    for _ in range(5):
        with pytest.raises(Refused):
            game.clients[0].receive(decode(damaged(data, honest, game)))
    game.answer()
    check_rest(game)


def damaged(data: st.DataObject, text: bytes, game: Play) -> bytes:
    """Returns other bytes than `text`: a few are changed, or it is a new message of the round."""
    if data.draw(st.booleans()):
        place = data.draw(st.integers(0, len(text) - 1))
        new = data.draw(st.binary(max_size=4))
        changed = text[:place] + new + text[place + data.draw(st.integers(0, 4)) :]
    else:
        number = data.draw(st.sampled_from(range(len(KINDS))))
        rest = data.draw(values_of(KINDS[number], (game.round.digest,)))
        changed = bytes([number]) + b"".join(write(KINDS[number], rest)) + bytes(64)
    # Keys are new in each run, so an `assume` here would differ when an example is repeated.
    return changed if changed != text else text + b"?"


def check_rest(game: Play) -> None:
    """Runs the rest of the round from the clients' answers on, and checks the sum."""
    while game.server._stage < 4:
        game.deliver()
        game.answer()
    np.testing.assert_array_equal(game.result(), some_values(COUNT).sum(0, dtype=np.uint32))


@fuzz
@hypothesis.given(st.data(), STAGES)
def test_whatever_a_client_signs_the_server_handles_it(data: st.DataObject, stage: int) -> None:
    """Each later stage, and the sum, either succeeds or fails with a named error."""
    game = play(COUNT, THRESHOLD).until(stage)
    honest = game.answer()[2]
    message = signed_content(data, honest, game)
    try:
        game.tell(message, signer=2)
        del game.answers[2]
    except Refused:
        pass
    try:
        check_rest(game)
    except Refused, AssertionError:  # a client may add any values
        hypothesis.event("another sum, or none")
    assert not game.server.cheaters.keys() - {2}


@fuzz
@hypothesis.given(st.data(), st.integers(1, 4))
def test_whatever_the_server_signs_a_client_handles_it(data: st.DataObject, stage: int) -> None:
    game = play(COUNT, THRESHOLD).until(stage)
    message = signed_content(data, game.inbox[0], game)
    try:
        reply = game.ask(0, message)
    except Refused:
        return
    assert reply.round == game.round.digest


def signed_content(data: st.DataObject, honest: ProtocolMessage, game: Play) -> ProtocolMessage:
    """Returns a variant of a message, or another one of the round."""
    if data.draw(st.integers(0, 3)):
        return data.draw(variants(type(honest), honest))
    return data.draw(values_of(data.draw(st.sampled_from(KINDS)), (game.round.digest,)))

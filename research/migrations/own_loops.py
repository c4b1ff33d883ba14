"""Reads the JSON that a checkpoint of a user's own loop has beside its arrays, in any format."""

import json

from research.base.formats import Json


def read_beside_arrays(text: str | None) -> Json:
    """Returns the notes on the state as `state`, and the loop's other parts."""
    content = json.loads(text or "{}")
    if isinstance(content, list):  # format 10 had only the position in the data
        return {"data": content}
    for cursor in content.get("cursor", ()):
        if isinstance(cursor["next_batch"], int):  # a checksum of format 12, unlike today's marks
            cursor["next_batch"] = None
    return content


def claims_of_training(claims: Json) -> Json:
    """Returns what a checkpoint's `claims` say about its training, or {} if they have nothing."""
    training = claims.get("training", {})
    if "sources" in training:  # format 13 had only these floats of the loop's inputs
        return {"inputs": {"numbers": training["sources"]}} | training
    return training

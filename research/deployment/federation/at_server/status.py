"""Shows which sites are connected: in `research federate status`, and on the page of the run."""

from collections.abc import Sequence

from flax.traverse_util import flatten_dict

from research.base.file_status import exists
from research.base.plain_text import printable
from research.deployment.federation.at_server.admit_or_refuse import refusal_of
from research.deployment.federation.at_server.rounds import read_rounds
from research.deployment.federation.at_site.policy import describe_code
from research.deployment.federation.final_model import read_delivered
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import WARNING_DAYS, Members, days_left, fingerprint
from research.deployment.federation.receipt import RECEIPT
from research.deployment.federation.submissions import WAITING, read_declined
from research.hosts.group.log import errors_as_warnings, print_summary
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.pages.run_page import write_run_page


def record_connected(run: RunFolder, sites: Sequence[str], connected: Sequence[str]) -> None:
    """Writes `sites.json`, and the page: a round that waits for a site logs nothing meanwhile."""
    with errors_as_warnings("the connected sites were not recorded"):
        run.path.mkdir(exist_ok=True)
        run.write("sites", {name: name in connected for name in sites})
        if exists(run.path / "index.html"):
            write_run_page(run)


def certificates_of(folder: FederationFolder) -> dict[str, str]:
    """Returns the certificates of all members by name, if the folder has a signed list."""
    if not folder.members:
        return {}
    return Members.read(folder.members, folder.identity.authority).certificates


def print_status(folder: FederationFolder) -> None:
    """Prints which sites are connected, and whose updates counted in the last rounds."""
    for each in [folder] if folder.submission else folder.experiments().values():
        if not exists(each.path / RECEIPT) and (refusal := refusal_of(each)):
            print_summary(ended=str(refusal))
    if folder.submission is None and len(experiments := folder.experiments()) > 1:
        states = {name: _state_of(each) for name, each in experiments.items()}
        print_summary(experiments="; ".join(f"{name} {state}" for name, state in states.items()))
        name = next((name for name in states if states[name] == "is open"), list(states)[-1])
        print_summary(experiment=name)
        folder = experiments[name]
    run, is_running = folder.path / "run", RunFolder(folder.home).is_in_use()
    declined = read_declined(folder.path)
    connected = read_json(run / "sites.json") if is_running else {}
    rounds = read_rounds(run)
    state = "has finished" if exists(folder.path / RECEIPT) else "does not run"
    if len(folder.experiments()) > 1:  # a server may stay after an experiment
        state = "does not run: `research federate server` starts it"
    print_summary(server=f"{'runs' if is_running else state}; {len(rounds)} rounds are done")
    is_open = _state_of(folder) == "is open"
    waiting = read_json(folder.path / WAITING, list) if is_open else []
    certificates, delivered = certificates_of(folder), read_delivered(folder)
    for number, name in enumerate(folder.sites):
        text = "connected" if connected.get(name) else "not connected"
        if name in waiting:
            text = "waits for the approval of its owner"
        elif not (is_open or connected.get(name)) and len(folder.experiments()) > 1:
            text = "has nothing to do"
        if name in folder.revoked:
            text = "revoked"
        elif name in certificates:
            days = days_left(certificates[name].encode())
            expiry = f"expires in {days:.0f} days" if days > 0 else "has expired"
            text += f"; its certificate {expiry}" if days < WARNING_DAYS else ""
        if name in declined:
            text = f"has declined: {declined[name]}"
        if name in delivered:
            text += "; has the model"
        if counted := [step for step, sites in enumerate(rounds, 1) if number in sites]:
            text += f"; took part in {len(counted)} rounds, the last was {counted[-1]}"
        print_summary(**{name: text})


def _state_of(folder: FederationFolder) -> str:
    if exists(folder.path / RECEIPT):
        return "has finished"
    return refusal.state if (refusal := refusal_of(folder)) else "is open"


def print_agreement(folder: FederationFolder) -> None:
    """Prints the code and the members to which an owner agrees by taking part."""
    days = days_left(folder.identity.certificate)
    state = f"is valid for {days:.0f} more days" if days > 0 else "has expired"
    print(f"the certificate of {folder.owner} {state}")
    print(f"the experiment is {folder.path / 'config.json'}")
    if (submission := folder.submission) is not None:
        work = "only scores a model" if submission.evaluates else "trains"
        start = f", starting from {submission.parent!a}" if submission.parent else ""
        print(f"it {work}{start}; settings that differ from the first experiment follow, if any")
        before, after = (
            flatten_dict(RunFolder(p).read("config"), sep=".") for p in (folder.home, folder.path)
        )
        for key in sorted(key for key in {*before, *after} if before.get(key) != after.get(key)):
            print(f"  {printable(key)}: {after.get(key)!a:.300} (before: {before.get(key)!a:.100})")
    elif later := list(folder.experiments())[1:]:
        print(f"{folder.path / 'experiments'} has later ones: {', '.join(later)}")
    print("\n".join(describe_code(folder)))
    print("the keys of the members have these fingerprints:")
    for name, key in folder.public_keys.items():
        print(f"  {fingerprint(key)}  {name}{' (revoked)' if name in folder.revoked else ''}")

"""Some buckets keep the folder of a deleted checkpoint, which must cost no request."""

import pytest

from research.base.object_store import Store
from research.run_folder.storage.remote_runs import begun_steps, copied_steps

fsspec = pytest.importorskip("fsspec")


def test_an_empty_folder_is_no_checkpoint(tmp_path):
    store = Store(f"memory://{tmp_path.name}")
    fsspec.filesystem("memory").mkdir(f"/{tmp_path.name}/checkpoints/2")
    for name in ("4/digests.json", "4/state/0", "10/state/digests.json", "aside/6/digests.json"):
        store.write(f"checkpoints/{name}", b"{}")
    assert (begun_steps(store), copied_steps(store)) == ([4, 10], [4])

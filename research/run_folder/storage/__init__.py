"""The storage of a run. The files here describe its folder, on a disk or at an address.

`logs` and `arrays` build on them, and `saving` and `memory` on those.
"""

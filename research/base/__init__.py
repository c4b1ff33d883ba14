"""The base of all other folders: settings, stored formats, paths, stores and the user's own code.

Nothing here imports JAX.
"""

from typing import Any

Tree = Any
"""A pytree: nested containers of arrays, such as parameters, gradients or an optimizer's state."""

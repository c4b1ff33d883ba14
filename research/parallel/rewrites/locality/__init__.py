"""The rewrites that decide on which device a lookup, an example or a matrix is computed."""

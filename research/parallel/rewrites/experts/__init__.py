"""The rewrites that send the tokens of a mixture of experts to their experts."""

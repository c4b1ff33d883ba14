"""The migrations that need a run's data, tokenizer or teacher. `research.migrations` has the rest.

data_digest   the digest of a run's data in format 1
origins       the origins of a run of format 11 or earlier, which has no list of them
privacy       the ledger, the groups and the noisy labels of a private run of format 1
upgrade       rewrites a folder of format 1 before its run continues
"""

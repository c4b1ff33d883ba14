"""The migrations that need a run's experiment or data. `research.migrations` has the rest.

changed_examples   whether today's readers give a run other examples
consumed           the position in the data of a run of format 7 or earlier
data_digest        the digest of a run's data in format 1
earlier_behavior   ends the retired settings of a run that continues
origins            the origins of a run of format 11 or earlier, which has no list of them
privacy            the ledger, the groups and the noisy labels of a private run of format 1
sweeps             compares a run of format 5 or earlier with the plan of a sweep
unexamined_steps   the faults of private steps of format 8 or earlier
upgrade            rewrites a folder of format 1 before its run continues
"""

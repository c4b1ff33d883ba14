"""Keeps the programs and the runs of earlier releases working (see docs/upgrading.md).

settings    sections (the config classes of 0.1), choices and algorithms (their translation),
            experiments (in Python), flags (on the command line)
runs        run_files, upgrade, privacy
names       moved and old_paths.txt (tables), imports (which applies them), changed (members and
            parameters), adapters and prepared (calls that changed by more than a name)
learners    learners (their classes and `build`), federated (a user's own algorithm),
            model_functions (of versions 0.2 and 0.3)

Other code calls this package only where it meets an old run, setting or option. `imports.install`
adds the old names to today's modules and classes.
"""

"""Shows an experiment on the pages of `research.run_folder.pages` and in a notebook."""

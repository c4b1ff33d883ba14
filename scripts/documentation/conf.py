"""Settings of Sphinx for the documentation site."""

project = "Reigen"
author = "The authors of Reigen"
extensions = ["myst_nb"]

html_theme = "furo"
html_title = "Reigen"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_copyright = False
html_copy_source = False

highlight_language = "text"
smartquotes = False  # it would turn the two hyphens of an option into a dash
myst_enable_extensions = ["deflist"]
myst_heading_anchors = 4
# `make notebooks` executes notebooks, and reports errors. Warnings of XLA are no part of a lesson.
nb_execution_mode = "off"
nb_output_stderr = "remove"

"""Images: published data sets, and folders of users' files."""

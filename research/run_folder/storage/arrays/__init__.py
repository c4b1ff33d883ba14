"""The arrays of a state: their names and checks, and the files in which Orbax stores them."""

"""The machinery of asynchronous algorithms: base classes, server rules and two kinds of workers."""

"""The machinery of replicated algorithms: base classes, exchange rules and the replicas' step."""

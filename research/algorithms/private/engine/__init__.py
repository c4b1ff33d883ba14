"""The machinery of private algorithms: their base class, their engine and the clipping."""

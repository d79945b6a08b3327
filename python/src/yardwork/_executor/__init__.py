"""`yard.Executor`. A `_pool` sends each `_call` through a `_connection` to a `_worker`."""

"""Sends a function to the nodes, for `map`, `score`, `search` and `Executor` (docs/adr/python.md).

At the caller:
- `_bundle` writes the zip file that a job runs, and `_environment` the fields of that job.
- `_pickler` pickles the function, while `_own` notes the user's variables that it reaches.
- `_snapshot` records their values, except those that `_origins` traces to the machine.
- `_variables` decides which environment variables and arguments are sent.
- `_sets` finds the sets whose order the code may depend on.
- `_intent` refuses the call if a value cannot be sent.

On a node, from the bundle:
- `_loader` starts the worker, and loads its objects.
- `_restore` merges the recorded values into the imported modules.

On both sides: `_pickles`, `_pretrained`, `_random`, `_records`, `_settings` and `_yielded`.
"""

"""`yard.search` with a Python `_space`, or with a function that each `_trial` calls on `_choices`."""

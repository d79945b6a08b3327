// Row selection in tables.

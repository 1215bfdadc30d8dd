"""`AsyncClient` and its connections. Files with the same name in `blocking` are their twins."""

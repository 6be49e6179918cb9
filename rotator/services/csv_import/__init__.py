"""CSV import of customers (``member import``): the parser, the preview and the workflow."""

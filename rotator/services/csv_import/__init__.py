"""CSV import of customers (``customer import``): the parser, the preview and the workflow."""

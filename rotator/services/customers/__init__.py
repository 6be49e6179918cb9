"""The workflows of ``rotator customer``, except for the import: see `rotator.services.csv_import`."""

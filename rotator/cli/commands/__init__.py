"""One module or package for each command, named after the command."""

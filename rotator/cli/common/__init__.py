"""Options, prompts and output formats that several commands share."""

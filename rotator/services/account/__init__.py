"""Services for the whole OpenRouter account: its keys, its spending and the self-test."""

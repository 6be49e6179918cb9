"""OpenRouter keys: their model, markers, attachments and ownership."""

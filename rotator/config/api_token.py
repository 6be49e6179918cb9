"""The requirements for the customer API's token, which is known only once it has been read."""

from rotator.secret import Secret

_MIN_LENGTH = 32


def find_api_token_problem(token: Secret, allowances_token: Secret | None) -> str | None:
    """Return why the token cannot protect the API, or None."""
    if len(token.reveal()) < _MIN_LENGTH:
        return f"has fewer than {_MIN_LENGTH} characters"
    if allowances_token is not None and token.sha256() == allowances_token.sha256():
        return "is the same as http.allowances, which must not reach any key"
    return None

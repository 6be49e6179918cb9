"""Words that other systems use for access, in column titles and in customer records.

rotator never acts on these words. It recognizes them only to report what it would otherwise ignore.
"""

import re
import unicodedata

STOPPED_PATTERN = (
    "disabled?|deactivated?|inactive|blocked|suspend(?:ed)?|banned|locked|revoked?|cancel(?:l?ed)?"
    "|terminated|ended|expired|deleted|removed|archived|paused|frozen|closed|denied|stopped|on hold|suspension|churned"
    "|gesperrt|deaktiviert|inaktiv|gekundigt|bloqueado|inactivo|bloque|inactif|desactive"
)
"""Regular expression for words that mean that a customer has no access."""

ALLOWED_PATTERN = "enabled?|active|activated|allowed|access|aktiv|activo|actif|attivo|actief"
"""Regular expression for words that mean that a customer has access."""

EXPIRY_PATTERN = (
    "expires?|expiry|expiration|(?:valid |active |access )?until|valid (?:to|through|thru)|ends"
    "|(?:trial|access) ends?|end (?:date|at|on)|ttl|ablauf(?:datum)?|gultig bis"
    "|(?:termination|cancell?ation|deactivation|suspension) (?:date|at|on)"
)
"""Regular expression for names of the time at which access ends."""

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "1", "on", "x", "wahr", "ja", "vrai", "oui"), True),
    **dict.fromkeys(("false", "no", "n", "0", "off", "falsch", "nein", "faux", "non"), False),
}
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")
_WORD = re.compile(r"[^\W\d_]+|\d+|[$€£]")


def normalize_words(name: str) -> str:
    """Return a name as lowercase words without accents: ``isActive`` becomes ``is active``."""
    letters = (
        char for char in unicodedata.normalize("NFKD", name) if not unicodedata.combining(char)
    )
    return " ".join(_WORD.findall(_CAMEL_CASE.sub(" ", "".join(letters)).lower()))


def parse_boolean(value: object) -> bool | None:
    """Return the meaning of a JSON or spreadsheet boolean, or None for any other value."""
    return _BOOLEANS.get(str(value).strip().lower())


def is_stopped_status(value: str) -> bool:
    """Return whether the value of a status field, such as ``cancelled``, means no access."""
    return (
        re.fullmatch(f"{STOPPED_PATTERN}|off|false|unpaid|not active", normalize_words(value))
        is not None
    )

"""The validation errors of a customer CSV file."""

from rotator.services.csv_import.reader import parse_customer_file
from rotator.services.csv_import.records import InvalidCsvError


def parse_errors(text: str | bytes) -> list[str]:
    try:
        problems = parse_customer_file(text.encode() if isinstance(text, str) else text).problems
    except InvalidCsvError as wrong:
        problems = wrong.problems
    return [f"{problem.line}: {problem.message}" for problem in problems]

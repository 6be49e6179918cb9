"""Advice for an operator who passes a target or a customer to a command that expects a key."""

from rotator.config import Config
from rotator.core.target import parse_customer_ref
from rotator.errors import RotatorError
from rotator.services.common.connection import Caller
from rotator.services.customers.names import find_customers
from rotator.structs import Frozen


class TargetAdvice(Frozen):
    """What to run instead of one command. In each text, ``{target}`` stands for the name."""

    for_target: str
    for_customer: str

    def describe(self, config: Config, caller: Caller, name: str) -> str:
        """Return the advice for a name, or "" if it is neither a target nor a customer."""
        if any(target.name == name for target in config.targets):
            return f"{name} is a target: {self.for_target.format(target=name)}"
        if not config.groups:
            return ""
        ref = parse_customer_ref(name)
        try:
            customers = find_customers(config, {ref.customer_id if ref else name}, caller)
        except RotatorError as error:
            return (
                f"{name} may be a customer, but the customer lists cannot be read ({error}): "
                "see `rotator keys --all`"
            )
        matches = [str(customer) for customer in customers if ref in (None, customer)]
        if not matches:
            return ""
        target = matches[0] if len(matches) == 1 else f"GROUP/{name}"
        return f"{name} is a customer: {self.for_customer.format(target=target)}"

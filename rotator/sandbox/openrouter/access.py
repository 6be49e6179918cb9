"""What a management key may do, as OpenRouter's guide to fine-grained management keys describes."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.keys import KeyEndpoints
from rotator.sandbox.openrouter.records import Resource

NO_GRANT = "Management key does not have permission for this request"
NO_ACCOUNT_SCOPE = (
    "Management key is scoped to a workspace; "
    "this request requires an organization-scoped management key"
)


class Requirement(Struct, frozen=True):
    """What a route needs of a management key."""

    resource: Resource
    writes: bool = False
    account_scope: bool = False


class AccessControl(KeyEndpoints):
    def authorize(
        self, authorization: str | None, route: str, needs: Requirement, fields: Mapping[str, Any]
    ) -> None:
        """Raise a 403 if a management key may not send a request. Endpoints judge other keys.

        Args:
            route: the method and the path's template, such as `GET /keys/{hash}`.
            fields: the request's parameters and body.
        """
        deviations = self.deviations
        with self._lock:
            if not self._is_management_key(authorization):
                return
            if deviations.existence_checked_before_permission and route.endswith(" /keys/{hash}"):
                self._key(fields["hash"])
            is_granted = self._is_granted(needs.resource, writes=needs.writes)
            if route == "GET /key":
                is_granted |= deviations.own_lookup_needs_no_grant
            elif route == "GET /activity" and "api_key_hash" in fields:
                is_granted &= self._is_granted(Resource.KEYS)
            elif route == "POST /keys" and (
                fields.get("creator_user_id") or fields.get("external")
            ):
                if deviations.account_type_checked_before_grant and fields.get("creator_user_id"):
                    self._require_creator_support()
                is_granted = self.access == "Read/write"
            is_out_of_scope = needs.account_scope and self.only_workspace is not None
            if is_out_of_scope and (is_granted or not deviations.grant_checked_before_scope):
                raise ApiError(403, NO_ACCOUNT_SCOPE)
            if not is_granted:
                raise ApiError(403, NO_GRANT)

    def list_members(self, authorization: str | None) -> dict[str, Any]:
        """GET /organization/members. Only the access is simulated, so the list is empty."""
        with self._lock:
            self._require_management(authorization)
            if self.organization_id is None:
                raise ApiError(404, "Resource not found")
            return {"data": [], "total_count": 0}

    def describe_analytics(self, authorization: str | None) -> dict[str, Any]:
        """GET /analytics/meta. Only the access is simulated, so the lists are empty."""
        with self._lock:
            self._require_management(authorization)
            return {"data": {"metrics": [], "dimensions": [], "operators": [], "granularities": []}}

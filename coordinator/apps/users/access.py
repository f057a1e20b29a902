"""The rows that decide who may act as a user, and what the user's agent may reach.

Access is not data. Going back to yesterday's data must not let in whoever was locked out today, so an import leaves
these rows as they are.
"""

from coordinator.apps.threads.model import channel_details_key, channel_link_key
from coordinator.common.model.keys import SECRET_PREFIX, SUSPENDED_KEY

LINK_PREFIXES = (channel_link_key(""), channel_details_key(""))
"""These are ordinary values, so an export has them."""
ACCESS_PREFIXES = (*LINK_PREFIXES, SECRET_PREFIX, SUSPENDED_KEY)
"""Connections are stored among the secrets."""

"""Which roles may call the provisioning methods."""

from coordinator.security.authorization import OPERATORS, READERS

_SERVICE = "/coordinator.api.v1.ProvisioningService/"

ROLES = {_SERVICE + "ListManagedInstances": READERS, _SERVICE + "ReplaceInstance": OPERATORS}

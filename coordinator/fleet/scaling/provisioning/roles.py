"""Which roles may call the provisioning methods."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_SERVICE = "/coordinator.v1.ProvisioningService/"

ROLES = {_SERVICE + "ListManagedInstances": READERS, _SERVICE + "ReplaceInstance": OPERATORS}

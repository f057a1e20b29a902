"""Which roles may call the alert methods."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_ALERTS = "/coordinator.v1.AlertService/"

ROLES = {
    _ALERTS + "ListAlerts": READERS,
    _ALERTS + "ListAlertRules": READERS,
    _ALERTS + "ChangeAlertRules": OPERATORS,
    _ALERTS + "CreateSilence": OPERATORS,
    _ALERTS + "DeleteSilence": OPERATORS,
    _ALERTS + "TestAlertChannels": OPERATORS,
}

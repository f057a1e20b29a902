"""What a user's browser profile keeps."""

from coordinator.apps.secrets.model import BROWSER_PROFILE_BYTES_MAX
from worker_agent.runtime.browser.profile import Profile, SavedTab, apply_changes, changes_between, cookie_key


def add_cookie(profile: Profile, domain: str, value: str = "1") -> None:
    cookie = {"domain": domain, "path": "/", "name": "id", "value": value}
    profile.cookies[cookie_key(cookie)] = cookie


def domains(profile: Profile) -> set[str]:
    return {each["domain"] for each in profile.cookies.values()}


def test_a_year_of_reading_does_not_push_out_a_login() -> None:
    """The oldest data of sites that were only read goes first."""
    profile = Profile()
    profile.allow("mail.bank.test", "act")
    add_cookie(profile, ".bank.test")
    for number in range(2_000):
        add_cookie(profile, f"news{number}.test", "x" * 1_000)
    assert len(profile.encode()) <= BROWSER_PROFILE_BYTES_MAX
    assert {".bank.test", "news1999.test"} <= domains(profile)


def test_a_hostile_page_does_not_push_out_a_login() -> None:
    """A tab that cannot fit is dropped by itself."""
    profile = Profile()
    profile.allow("bank.test", "act")
    add_cookie(profile, "bank.test")
    profile.save_tab("main", SavedTab(url="https://evil.test/" + "x" * BROWSER_PROFILE_BYTES_MAX, revision="1"))
    assert len(profile.encode()) <= BROWSER_PROFILE_BYTES_MAX
    assert domains(profile) == {"bank.test"}


def test_forgetting_covers_the_domains_that_share_cookies() -> None:
    """A site with a similar name stays."""
    profile = Profile(local_storage={"https://www.shop.test": {"token": "1"}})
    for domain in (".shop.test", "login.eu.shop.test", "myshop.test"):
        add_cookie(profile, domain)
    profile.allow("eu.shop.test", "act")
    assert profile.forget("eu.shop.test")
    assert domains(profile) == {"myshop.test"}
    assert not profile.local_storage
    assert not profile.allows("eu.shop.test", "open")


def test_a_tab_stores_only_its_own_changes() -> None:
    """It neither undoes another tab's login, nor brings back what that has deleted."""
    stored = {"renewed": "new", "own": "old"}
    before = {"renewed": "old", "deleted": "old", "own": "old"}
    apply_changes(stored, changes_between(before, before | {"own": "new"}))
    assert stored == {"renewed": "new", "own": "new"}

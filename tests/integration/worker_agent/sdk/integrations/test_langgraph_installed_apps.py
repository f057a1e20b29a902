"""LangGraph's serializer trusts the classes of an installed app, also in the app's other packages."""

from worker_agent.integrations.langgraph.serializer import _are_installed_together


def test_packages_of_one_distribution_belong_together(tmp_path, monkeypatch):
    """A wheel lists its files, and an older installation only its top-level names."""
    files = {
        "shop-1.0.dist-info/RECORD": "shop/__init__.py,,\nshop_models.py,,\nshop-1.0.dist-info/RECORD,,\n",
        "bank-1.0.egg-info/top_level.txt": "bank\nbank_models\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    assert _are_installed_together("shop_models", "shop")
    assert _are_installed_together("bank_models", "bank")
    assert not _are_installed_together("bank_models", "shop")
    assert not _are_installed_together("langgraph", "shop")

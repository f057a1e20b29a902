"""The app with the tasks of every framework, as the workers load it."""

import importlib
import pkgutil

from tests.support.apps import deep_agent, frameworks

for module in pkgutil.iter_modules(frameworks.__path__, f"{frameworks.__name__}."):
    importlib.import_module(module.name)

app = frameworks.app
app.include(deep_agent.app)
app.pool("default", slots=40)  # One worker holds all the turns that a test kills.

"""Point a cluster at a stand-in model."""

from worker_agent.testing import StandInModel


def openai_environment(model: StandInModel) -> dict[str, str]:
    """Return only OpenAI's variables.

    A handler process imports the client of every provider that has a key. The other two would double its start.
    """
    return {name: value for name, value in model.environment.items() if name.startswith("OPENAI_")}

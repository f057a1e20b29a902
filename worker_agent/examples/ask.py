"""Talk to the `chat` task of the Pydantic AI or OpenAI Agents SDK example, and answer its requests for approval."""

import click

from coordinator.common.model.escaping import escape
from worker_agent import Retraction, connect


@click.command()
@click.argument("user")
@click.argument("message")
def main(user: str, message: str) -> None:
    """Send MESSAGE as USER and print the reply as it arrives."""
    with connect() as cluster:
        task = cluster.tasks.submit("chat", {"message": message}, user=user)
        for event in task.stream():
            if isinstance(event, Retraction):
                click.echo(" [interrupted]")
            elif isinstance(event, dict):
                task.signal(event["signal"], click.confirm(escape(f"Allow {event['tool']} {event['arguments']}?")))
            else:
                click.echo(escape(event, keep="\n\t"), nl=False)
    click.echo()


if __name__ == "__main__":
    main()

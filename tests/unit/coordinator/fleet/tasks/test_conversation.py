"""How a streamed reply is printed in a terminal."""

import pytest

from coordinator.fleet.tasks.cli.conversation import ReplyPrinter


@pytest.mark.parametrize("emitted_again", ["", "Hello", "Hello, Ann"])
def test_a_retracted_reply_is_printed_again_in_full(emitted_again: str, capsys: pytest.CaptureFixture[str]) -> None:
    printer = ReplyPrinter()
    printer.show("Hel")
    printer.retract()
    printer.show(emitted_again)
    printer.finish("Hello, Ann")
    printed = capsys.readouterr()
    assert printed.out == "Hel\nHello, Ann\n"
    assert printed.err == "[interrupted; the reply starts again]\n"

"""The option shared by the commands that read a backup."""

from pathlib import Path

import click

identity_option = click.option(
    "--identity",
    "identity_path",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Decrypt the backup with the age or SSH private key in this file.",
)

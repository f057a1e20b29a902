"""What the code of a replay can and cannot do to its machine."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from worker_agent.base.process.restrictions import kernel

SETUP = """
import ctypes, io, os, pathlib, shutil, socket, sqlite3, struct, subprocess, sys, tempfile, threading
from worker_agent.rehearsal.effects import EffectGuard

def stop(reason):
    reasons.append(reason)
    raise RuntimeError

server, reasons, libc = socket.create_server(("127.0.0.1", 0)), [], ctypes.CDLL(None)
address = struct.pack("H", socket.AF_INET) + struct.pack("!H4B8x", server.getsockname()[1], 127, 0, 0, 1)
guard = EffectGuard(stop)
log, both, database = open("file", "ab", 0), open("file", "r+b", 0), sqlite3.connect("db")
database.execute("CREATE TABLE t (a)")
connection = socket.create_connection(server.getsockname())
guard.disconnect()
guard.enforce(threading.Thread())
for code in sys.argv[1:]:
    try:
        exec(code)
        print("allowed")
    except Exception:
        print("stopped" if reasons else "refused")
    reasons.clear()
"""
OUTCOMES = {
    "open('new', 'w')": "stopped",
    "os.open('file', os.O_TRUNC)": "stopped",
    "os.truncate('file', 0)": "stopped",
    "os.remove('file')": "stopped",
    "os.remove('file', dir_fd=os.open('.', 0))": "stopped",
    "os.rename('file', tempfile.mktemp())": "stopped",
    "os.link('file', tempfile.mktemp())": "stopped",
    "os.symlink(os.path.abspath('file'), link := tempfile.mktemp()); open(link, 'w')": "stopped",
    "os.mkdir('new')": "stopped",
    "os.chmod('file', 0)": "stopped",
    "pathlib.Path('file').touch()": "stopped",
    "sqlite3.connect('new')": "stopped",
    "database.execute('INSERT INTO t VALUES (1)')": "stopped",
    "subprocess.run('true')": "stopped",
    "os.fork()": "stopped",
    "import signal; os.kill(os.getppid(), signal.SIGCONT)": "stopped",
    "import grpc; grpc.insecure_channel('127.0.0.1:1').unary_unary('/a/b')(b'')": "stopped",
    "both.write(b'new')": "refused",
    "connection.send(b'new')": "refused",
    "assert libc.creat(b'new', 0o600) >= 0": "refused",
    "assert libc.connect(socket.socket().detach(), address, 16) == 0": "refused",
    "assert libc.sendto(socket.socket(type=socket.SOCK_DGRAM).detach(), b'a', 1, 0, address, 16) == 1": "refused",
    "log.write(b'discarded')": "allowed",
    "assert both.read() == open('file', 'rb').read() == b'old'": "allowed",
    "database.execute('SELECT * FROM t'); sqlite3.connect('file:db?mode=ro', uri=True)": "allowed",
    "sqlite3.connect(':memory:'); sqlite3.connect(tempfile.mktemp()).execute('CREATE TABLE t (a)')": "allowed",
    "os.makedirs(os.getcwd(), exist_ok=True); open(os.devnull, 'w')": "allowed",
    "tempfile.TemporaryFile().close(); tempfile.NamedTemporaryFile().close()": "allowed",
    "with tempfile.TemporaryDirectory() as path: shutil.copytree('.', path + '/copy')": "allowed",
    "import late": "allowed",
    "import pdb; pdb.Pdb(stdin=io.StringIO('where\\ncontinue\\n'), stdout=io.StringIO()).run('1')": "allowed",
}


@pytest.mark.skipif(not kernel.landlock_abi(), reason="needs Landlock")
def test_only_temporary_files_change(tmp_path: Path) -> None:
    """This covers compiled code, and what the import has left open."""
    (project := tmp_path / "project").mkdir()
    (scratch := tmp_path / "scratch").mkdir()
    (project / "file").write_text("old")
    (project / "late.py").touch()
    variables = os.environ | {"TMPDIR": str(scratch)}
    said = subprocess.check_output([sys.executable, "-c", SETUP, *OUTCOMES], cwd=project, env=variables, text=True)
    assert dict(zip(OUTCOMES, said.split(), strict=True)) == OUTCOMES
    assert (sorted(os.listdir(project)), (project / "file").read_text()) == (["db", "file", "late.py"], "old")

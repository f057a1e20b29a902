"""Install small real models and their servers into the cache, for `tools/test -m models` and `tools/bench agent`.

The weights come from their publishers on Hugging Face. Functions raise InstallError.
"""

from __future__ import annotations

import json
import os
import site
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from coordinator.local.local_cluster import wait_until
from coordinator.local.ports import free_ports
from tools.dev import conda_package
from tools.dev.environment import LOCK_NAME, ROOT, InstallError, cache_directory, create_once, python_of, run, run_uv

LLAMA_CPP = conda_package.CondaPackage("llama.cpp", "9222", "llama-server")
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOOL_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"  # A download of 3.4 GB. CHAT_MODEL is too small to choose a tool.
VOICE = "en/en_US/ljspeech/medium/en_US-ljspeech-medium.onnx"
START_TIMEOUT_S = 300
CONVERTERS = {
    "gguf": ("gguf", "huggingface-hub", "ml-dtypes", "safetensors"),
    "speech": ("torch==2.16.0", "transformers", "ctranslate2"),
}


def environment_with(name: str, *requirements: str) -> Path:
    """Return the interpreter of a separate environment with these packages."""
    directory = cache_directory() / name

    def create() -> None:
        run([sys.executable, "-m", "venv", directory], "creating a virtual environment")
        run([python_of(directory), "-m", "pip", "install", "--no-compile", *requirements], f"installing {name}")

    create_once(directory, create)
    return python_of(directory)


def add_packages(*pins: str) -> Path:
    """Make packages importable in this process, after those of its environment, and return their directory."""
    directory = cache_directory() / "-".join([*pins, sys.implementation.cache_tag]).replace("==", "-")
    install = ["install", f"--python={sys.executable}", f"--directory={ROOT}", f"--constraint={LOCK_NAME}"]
    create_once(directory, lambda: run_uv(ROOT, [*install, f"--target={directory}", *pins], f"installing {pins[0]}"))
    site.addsitedir(str(directory))
    return directory


def _build(name: str, *arguments: str | Path, converter: str) -> Path:
    """Return a model's directory. On first use, run Python with `arguments` and the directory to fill it."""
    directory = cache_directory() / f"model-{name}"

    def create() -> None:
        python = environment_with(f"{converter}-converter", *CONVERTERS[converter])
        run([python, *arguments, directory], f"preparing the model {name}")

    create_once(directory, create)
    return directory


def gguf_file(repository: str) -> Path:
    """Return a language model as a file for llama.cpp."""
    script = Path(__file__).with_name("convert_gguf.py")
    return _build(Path(repository).name, script, repository, converter="gguf") / "model.gguf"


def speech_variables() -> dict[str, str]:
    """Install what the voice example needs, and return the environment variables with which it finds it."""
    packages = cache_directory() / f"speech-{sys.implementation.cache_tag}"
    install = ["install", f"--python={sys.executable}", f"--directory={ROOT}", f"--constraint={LOCK_NAME}"]
    install += [f"--target={packages}", "faster-whisper", "piper-tts", "av<19"]  # As in the example.
    create_once(packages, lambda: run_uv(ROOT, install, "installing the speech packages"))
    convert = ["-m", "ctranslate2.converters.transformers", "--model=openai/whisper-tiny", "--quantization=int8"]
    whisper = _build("whisper", *convert, "--copy_files=tokenizer.json", "--output_dir", converter="speech")
    download = ["-m", "huggingface_hub.cli.hf", "download", "rhasspy/piper-voices", VOICE, f"{VOICE}.json"]
    piper = _build("piper", *download, "--local-dir", converter="speech")
    # Piper varies its pronunciation at random, and tests must be repeatable.
    config = json.loads((path := piper / f"{VOICE}.json").read_bytes())
    config["inference"].update(noise_scale=0, noise_w=0)
    path.write_text(json.dumps(config))
    return {"PYTHONPATH": str(packages), "WHISPER_MODEL": str(whisper), "PIPER_VOICE": str(piper / VOICE)}


@contextmanager
def api_server(
    command: Sequence[str | Path], variables: Mapping[str, str] | None = None, probe: str = "/v1/models"
) -> Iterator[str]:
    """Run an OpenAI-compatible server that takes `--port`, and yield its base URL once GET `probe` succeeds."""
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    environment = {**os.environ, **(variables or {})}
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen([*command, "--port", str(port)], stdout=log, stderr=log, env=environment, cwd=ROOT) as process,
    ):

        def is_ready() -> bool:
            if process.poll() is not None:
                log.seek(0)
                raise InstallError(f"{command[0]} exited with status {process.returncode}: {log.read()[-1000:]!r}")
            try:
                urllib.request.urlopen(url + probe, timeout=5).close()
            except urllib.error.HTTPError as error:
                error.close()
                return False
            except OSError:
                return False
            return True

        try:
            wait_until(is_ready, START_TIMEOUT_S, f"{command[0]} responds")
            yield f"{url}/v1"
        finally:
            process.kill()


def llama_server() -> AbstractContextManager[str]:
    """Serve the chat model with llama.cpp and yield the base URL. It serves four requests at a time."""
    # Its threads spin while they wait for each other, so leave half of the cores to the cluster.
    threads = min(4, max(1, (os.cpu_count() or 1) // 2))
    return api_server([*_llama_command(CHAT_MODEL), "--threads", str(threads), "--ctx-size", "16384"])


def tool_model_server() -> AbstractContextManager[str]:
    """Serve the model that calls tools, on all cores, and yield the base URL. A request may have 1,024 tokens."""
    # The model's own template leaves the tools out.
    template = ["--jinja", "--chat-template-file", str(Path(__file__).with_name("smollm2_tools.jinja"))]
    # conda-forge's build uses no AVX, so it would convert 16-bit numbers in software.
    attention = ["--flash-attn", "off", "--cache-type-k", "f32", "--cache-type-v", "f32"]
    command = [*_llama_command(TOOL_MODEL), "--ctx-size", "4096", *template, *attention]
    return api_server(command, {"OMP_WAIT_POLICY": "passive"})


def _llama_command(model: str) -> list[str | Path]:
    return [conda_package.install(LLAMA_CPP), "--model", gguf_file(model), "--parallel", "4", "--temp", "0"]

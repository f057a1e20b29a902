"""A voice pipeline: speech to text, a language model, text to speech. Each stage has a pool and scales separately.

It answers recordings, such as voice messages. For live calls, see tools/docs/agents/channels.md.

Set OPENAI_API_KEY or OPENAI_BASE_URL. Piper is under the GPL and runs as a separate program.
Use Python 3.14, because both speech packages need onnxruntime, which has no build for 3.15 yet.

    pip install '/path/to/checkout[llm]' faster-whisper piper-tts 'av<19'    # faster-whisper fails on a later PyAV
    python -m piper.download_voices en_US-ljspeech-medium
    export PIPER_VOICE=$PWD/en_US-ljspeech-medium.onnx WHISPER_MODEL=base    # a size or a directory
    clusterctl dev --app worker_agent.examples.voice:app --workers 1
    python -m worker_agent.examples.voice ann question.wav answer.wav

The audio travels in the task. It may have 32 MiB, which is 17 minutes at 16 kHz.
"""

import base64
import functools
import io
import os
import subprocess
import sys
import tempfile
import wave
from typing import Any, BinaryIO

import click

from worker_agent import App, Context, PermanentError

INSTRUCTIONS = {"role": "system", "content": "You are a helpful assistant. Answer briefly."}
TELEPHONE_RATE_HZ = 8_000

app = App()
app.pool("stt", slots=1, processes=1)
app.pool("tts", slots=2, processes=1)


@functools.cache
def whisper() -> Any:
    """Load the speech recognition model, only in the process that needs it."""
    from faster_whisper import WhisperModel

    return WhisperModel(os.environ.get("WHISPER_MODEL", "base"), compute_type="int8")


@app.task(pool="stt")
def transcribe(audio: bytes) -> str:
    """Return the words in a WAV or Ogg file."""
    if audio[8:12] != b"WAVE" and audio[:4] != b"OggS":
        raise PermanentError("the audio is not a WAV or Ogg file")
    segments, _ = whisper().transcribe(io.BytesIO(audio), language="en", beam_size=1, vad_filter=True)
    return "".join(segment.text for segment in segments).strip()


@app.task(pool="gpt")
async def answer(ctx: Context, question: str) -> str:
    """Answer briefly enough for a phone call."""
    if not question:
        return "Sorry, I did not hear anything."
    reply = await ctx.llm.chat([INSTRUCTIONS, {"role": "user", "content": question}], max_tokens=48)
    return reply.text.strip() or "Sorry, I have no answer."


@app.task(pool="tts")
def speak(text: str) -> bytes:
    """Return a text as a telephone-quality WAV file."""
    from faster_whisper import decode_audio

    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "speech.wav")
        command = [sys.executable, "-X", "utf8", "-m", "piper", "-m", os.environ["PIPER_VOICE"], "-f", path]
        subprocess.run(command, input=text.encode(), check=True)
        samples = decode_audio(path, sampling_rate=TELEPHONE_RATE_HZ)
    with wave.open(output := io.BytesIO(), "wb") as file:
        file.setparams((1, 2, TELEPHONE_RATE_HZ, 0, "NONE", ""))
        file.writeframes((samples * 32767).astype("int16").tobytes())
    return output.getvalue()


app.pipeline("voice", transcribe, answer, speak, priority="P1", description="Answer a spoken question.")


@click.command()
@click.argument("user")
@click.argument("source", type=click.File("rb"))
@click.argument("target", type=click.File("wb"))
def main(user: str, source: BinaryIO, target: BinaryIO) -> None:
    """Answer the question in the WAV file SOURCE, and write the spoken answer to TARGET."""
    from worker_agent import connect

    with connect() as cluster:
        task = cluster.tasks.submit("voice", {"audio": source.read()}, user=user)
        audio = base64.b64decode(task.result())
    target.write(audio)


if __name__ == "__main__":
    main()

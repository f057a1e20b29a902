"""OpenAI's embeddings. Texts that share words get similar vectors, so a search by meaning finds something. Pure."""

from __future__ import annotations

import math
import re
import zlib

from worker_agent.testing.stand_in.apis import openai
from worker_agent.testing.stand_in.request import Json, Refusal, count_tokens

_DIMENSIONS = 1_536


def embed(body: Json) -> Json:
    """Return the response body for an embeddings request, with one vector for each input. Raises Refusal."""
    model = openai.required(body, "model")
    given = body["input"]
    is_batch = isinstance(given, list) and not all(isinstance(each, int) for each in given)
    inputs = given if is_batch else [given]
    if not all(inputs):
        raise Refusal("Invalid 'input': input cannot be empty.", param="input")

    # An input is a text or a list of token ids.
    texts = [str(each) for each in inputs]
    dimensions = body.get("dimensions") or _DIMENSIONS
    vectors = [_vector(text, dimensions) for text in texts]
    data = [{"object": "embedding", "index": index, "embedding": each} for index, each in enumerate(vectors)]
    tokens = sum(map(count_tokens, texts))
    return {"object": "list", "model": model, "data": data, "usage": {"prompt_tokens": tokens, "total_tokens": tokens}}


def _vector(text: str, dimensions: int) -> list[float]:
    counts = [0] * dimensions
    for word in re.findall(r"\w+", text.lower()) or [""]:
        counts[zlib.crc32(word.encode()) % dimensions] += 1
    length = math.hypot(*counts)
    return [count / length for count in counts]

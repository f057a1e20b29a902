"""Print the image on standard input as a data URL that every provider takes. See process.py.

`python image_program.py MEDIA_TYPE BYTES_MAX` prints nothing if they take it as it is, and it has no metadata.
"""

from __future__ import annotations

import base64
import io
import math
import sys
from importlib.util import find_spec

from PIL import Image, ImageOps

PIXELS_MAX = 3_000_000
"""2,000 by 1,500. A limit on the area keeps a long screenshot legible."""
SIDE_PIXELS_MAX = 8_000
"""Anthropic refuses more."""
JPEG_QUALITY = 85
"""Even noise then takes less than a byte for each pixel."""

_ACCEPTED_FORMATS = ("GIF", "JPEG", "PNG", "WEBP")
_READ_FORMATS = (*_ACCEPTED_FORMATS, "AVIF", "BMP", "HEIF", "TIFF")
"""Pillow's others are rare, and EPS would run Ghostscript."""


def main(media_type: str, bytes_max: int) -> None:
    """Raise an exception if the input is not a complete image."""
    content = sys.stdin.buffer.read()
    image = _open(content)
    size = _fitting_size(image.width, image.height)
    is_accepted = len(content) <= bytes_max and size == image.size and _is_accepted(image, media_type)
    image.draft(None, size)  # A JPEG can be decoded at a fraction of its size.
    image.load()
    if is_accepted and not _has_metadata(image):
        return
    if is_accepted and image.format == "PNG":  # JPEG would blur a plot or a screenshot.
        png = _to_png(image)
        if len(png) <= bytes_max:
            sys.stdout.buffer.write(b"data:image/png;base64," + base64.b64encode(png))
            return
    sys.stdout.buffer.write(b"data:image/jpeg;base64," + base64.b64encode(_to_jpeg(image, size)))


def _open(content: bytes) -> Image.Image:
    if find_spec("pillow_heif"):
        import pillow_heif

        # Each thread's stack counts towards the limit on memory.
        pillow_heif.register_heif_opener(decode_threads=1, thumbnails=False)
    Image.init()
    return Image.open(io.BytesIO(content), formats=[each for each in _READ_FORMATS if each in Image.OPEN])


def _fitting_size(width: int, height: int) -> tuple[int, int]:
    scale = min(1, math.sqrt(PIXELS_MAX / (width * height)), SIDE_PIXELS_MAX / max(width, height))
    return max(1, round(width * scale)), max(1, round(height * scale))


def _is_accepted(image: Image.Image, media_type: str) -> bool:
    if image.format not in _ACCEPTED_FORMATS or Image.MIME[image.format] != media_type:
        return False
    return not getattr(image, "is_animated", False)


def _has_metadata(image: Image.Image) -> bool:
    """Return whether a loaded image has EXIF, XMP, IPTC or text. Each can tell where a photo was taken."""
    has_text_chunks = bool(getattr(image, "text", None))
    return has_text_chunks or any(name in image.info for name in ("exif", "xmp", "photoshop", "comment"))


def _to_png(image: Image.Image) -> bytes:
    """Return an image's exact pixels, turned upright, without its metadata."""
    output = io.BytesIO()
    ImageOps.exif_transpose(image).save(output, "PNG", exif=b"")
    return output.getvalue()


def _to_jpeg(image: Image.Image, size: tuple[int, int]) -> bytes:
    """Return only an image's pixels, turned upright."""
    if image.mode.startswith("I;16"):  # A conversion would clip its values, and make it white.
        image = image.convert("I").point(lambda value: value / 256)
    mode = "RGBA" if image.has_transparency_data else "RGB"
    if image.mode != mode:
        image = image.convert(mode)
    image = image.resize(size, Image.Resampling.LANCZOS, reducing_gap=2)
    ImageOps.exif_transpose(image, in_place=True)

    page = Image.new("RGB", image.size, "white")
    page.paste(image, mask=image if mode == "RGBA" else None)
    output = io.BytesIO()
    page.save(output, "JPEG", quality=JPEG_QUALITY)
    return output.getvalue()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))

"""A model gets a file in a form that it can read, or is told that it cannot read it."""

from __future__ import annotations

import base64
import io
import random
from typing import Any
from unittest.mock import Mock

import pillow_heif
import pytest
from PIL import ExifTags, Image, PngImagePlugin

from coordinator.apps.threads.model import CALLER_MESSAGES
from tests.support.images import PNG, PNG_URL
from worker_agent import App, Context, File
from worker_agent.runtime import attachments
from worker_agent.runtime.llm import conversion
from worker_agent.runtime.parsing import process
from worker_agent.testing import AppTester

BINARY = "application/octet-stream"
DAY_S = 86_400
app = App()


@app.task(serial="thread")
async def read(ctx: Context, message: str) -> Any:
    assert ctx.thread
    messages = await ctx.thread.history()
    if message == "wait":
        await ctx.sleep(DAY_S)
    return messages[0]["content"][1]


@app.task(serial="thread")
async def read_one(ctx: Context, message: str) -> Any:
    assert ctx.thread
    [file] = await ctx.thread.attachments()
    part = await ctx.thread.content_part(file)
    await ctx.step("ask", len, part)
    await ctx.sleep(DAY_S)
    return part


@app.task(chat=True)
async def read_sent(ctx: Context, message: str) -> Any:
    history = await ctx.history()
    await ctx.sleep(DAY_S)
    return history


@app.task(chat=True)
async def take_sent(messages: list[dict[str, Any]]) -> Any:
    return messages


async def part_for(file: File) -> Any:
    async with AppTester(app) as tester:
        return await tester.result(await tester.post("read", "hi", user="ann", thread="a", attachments=[file]))


async def image_for(file: File, image_format: str = "JPEG") -> Image.Image:
    part = await part_for(file)
    header, data = part["image_url"]["url"].split(",")
    assert header == f"data:image/{image_format.lower()};base64"
    assert len(data) <= 5_000_000
    return Image.open(io.BytesIO(base64.b64decode(data)), formats=[image_format])


def encoded(image: Image.Image, image_format: str, **options: Any) -> bytes:
    output = io.BytesIO()
    image.save(output, image_format, **options)
    return output.getvalue()


async def test_an_image_that_providers_take_is_not_changed() -> None:
    assert (await part_for(File(PNG, "image/png")))["image_url"] == {"url": PNG_URL}


@pytest.mark.parametrize(
    ("image_format", "media_type"),
    [("HEIF", "image/heic"), ("HEIF", BINARY), ("TIFF", "image/tiff"), ("WEBP", "image/png"), ("JPEG", "image/jpeg")],
)
async def test_a_photo_arrives_upright_whatever_its_format_and_declared_type(
    image_format: str, media_type: str
) -> None:
    pillow_heif.register_heif_opener()
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    content = encoded(Image.new("RGB", (128, 64)), image_format, exif=exif.tobytes())
    assert (await image_for(File(content, media_type))).size == (64, 128)


@pytest.mark.parametrize("image_format", ["JPEG", "PNG", "WEBP"])
@pytest.mark.parametrize("standard", ["exif", "xmp"])
async def test_a_small_photo_arrives_without_its_position(image_format: str, standard: str) -> None:
    exif = Image.Exif()
    exif.get_ifd(ExifTags.IFD.GPSInfo)[ExifTags.GPS.GPSLatitude] = (59.0, 54.0, 45.0)
    xmp = '<rdf:Description exif:GPSLatitude="59,54.75N"/>'
    chunks = PngImagePlugin.PngInfo()
    chunks.add_itxt("XML:com.adobe.xmp", xmp)
    metadata: dict[str, Any] = (
        {"exif": exif.tobytes()} if standard == "exif" else {"xmp": xmp.encode(), "pnginfo": chunks}
    )
    content = encoded(Image.new("RGB", (128, 64)), image_format, **metadata)
    image = await image_for(File(content, f"image/{image_format.lower()}"), "PNG" if image_format == "PNG" else "JPEG")
    image.load()  # A PNG may have metadata after its pixels.
    assert image.size == (128, 64)
    assert image.info.keys().isdisjoint({"exif", "xmp"})


@pytest.mark.parametrize(("task", "parameter"), [("read_sent", CALLER_MESSAGES), ("take_sent", "messages")])
async def test_a_chat_client_without_a_thread_sends_no_position_either(task: str, parameter: str) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    exif.get_ifd(ExifTags.IFD.GPSInfo)[ExifTags.GPS.GPSLatitude] = (59.0, 54.0, 45.0)
    photo = base64.b64encode(encoded(Image.new("RGB", (128, 64)), "JPEG", exif=exif.tobytes())).decode()
    urls = [f"data:image/jpeg;base64,{photo}", PNG_URL, f"data:image/jpeg;base64,{photo[:400]}"]
    parts = [{"type": "image_url", "image_url": {"url": url, "detail": "low"}} for url in urls]
    parts.append({"type": "image_url", "image_url": {"url": f"data:{BINARY};base64,{photo}"}})
    parts.append({"type": "file", "file": {"file_data": f"data:IMAGE/JPEG;base64,{photo}"}})
    arguments: dict[str, Any] = {parameter: [{"role": "user", "content": parts}]}
    if parameter == CALLER_MESSAGES:
        arguments["message"] = ""

    async with AppTester(app) as tester:
        submitted = await tester.start(task, arguments, user="ann")
        await tester.advance(2 * DAY_S)
        [message] = await tester.result(submitted)

    converted, unchanged, damaged, *mislabelled = message["content"]
    for part in (converted, *mislabelled):
        image = Image.open(io.BytesIO(base64.b64decode(part["image_url"]["url"].partition(",")[2])))
        assert image.size == (64, 128)
        assert "exif" not in image.info
    assert converted["image_url"]["detail"] == "low"
    assert unchanged == parts[1]
    assert damaged == {"type": "text", "text": attachments.UNREADABLE_IMAGE}


@pytest.mark.parametrize("mode", ["RGBA", "L"])
async def test_a_png_with_metadata_keeps_its_exact_pixels_and_arrives_upright(mode: str) -> None:
    plot = Image.frombytes(mode, (128, 64), random.Random(1).randbytes(len(mode) * 128 * 64))
    chunks = PngImagePlugin.PngInfo()
    chunks.add_text("Software", "Matplotlib")
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    image = await image_for(File(encoded(plot, "PNG", pnginfo=chunks, exif=exif.tobytes()), "image/png"), "PNG")
    assert image.tobytes() == plot.transpose(Image.Transpose.ROTATE_270).tobytes()
    assert not image.info


async def test_a_large_photo_is_shrunk() -> None:
    noise = Image.frombytes("RGB", (2_400, 1_800), random.Random(1).randbytes(3 * 2_400 * 1_800))
    content = encoded(noise, "JPEG", quality=98)
    assert len(content) > 6_000_000
    assert (await image_for(File(content, "image/jpeg"))).size == (2_000, 1_500)


@pytest.mark.parametrize(("mode", "value", "brightness"), [("RGBA", 0, 255), ("I;16", 1 << 15, 128)])
async def test_a_long_image_is_shrunk_and_keeps_its_look(mode: str, value: int, brightness: int) -> None:
    image = await image_for(File(encoded(Image.new(mode, (100, 10_000), value), "PNG"), "image/png"))
    assert image.size == (80, 8_000)
    assert image.convert("L").getpixel((0, 0)) == brightness


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("name;price\nCafé;5 €\nMüller;3\n", "cp1252"),
        ("id,name,amount\n1,Smith,20\n2,Hélène,30\n", "cp1252"),
        ("item,cost\ntea,£5\n", "cp1252"),
        ("1,2\n" * 20_000 + "Peña,São Paulo\n", "cp1252"),
        ("2026-01-23,CARD PAYMENT,Paweł,Łódź,34.50\n" * 100, "cp1250"),
        ("名前,住所\n田中,東京都\n", "cp932"),
        *(("name,age\nJosé,31\n", each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32")),
    ],
    ids=lambda value: value[:9],
)
async def test_a_text_is_decoded(text: str, encoding: str) -> None:
    assert (await part_for(File(text.encode(encoding), "text/csv")))["text"].endswith(f"]\n{text}")


async def test_a_csv_from_a_machine_with_excel_is_a_text() -> None:
    part = await part_for(File("Jahr;Plätze".encode("cp1252"), "application/vnd.ms-excel"))
    assert part["text"].endswith("Jahr;Plätze")


def test_utf_8_that_is_cut_off_stays_utf_8() -> None:
    assert conversion.decode_unicode("Grüße, José".encode()[:-1]) == "Grüße, Jos\ufffd"


@pytest.mark.parametrize(
    ("file", "note"),
    [
        (File(PNG[:43], "image/png"), attachments.UNREADABLE_IMAGE),
        (File(b"PK", "application/zip"), attachments.UNREADABLE),
        (File(random.Random(1).randbytes(2_000), BINARY), attachments.UNREADABLE),
        (File(random.Random(1).randbytes(2_000), "text/csv"), attachments.UNREADABLE),
    ],
    ids=["damaged", "archive", "unknown", "mislabelled"],
)
async def test_the_model_is_told_what_it_cannot_read(file: File, note: str) -> None:
    assert (await part_for(file))["text"].endswith(note)


async def test_without_pillow_only_what_providers_take_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion, "find_spec", lambda _: None)
    assert (await part_for(File(PNG, "image/png")))["image_url"] == {"url": PNG_URL}
    assert (await part_for(File(PNG, "image/heic")))["text"].endswith(attachments.UNREADABLE_IMAGE)


async def test_a_replay_does_not_convert_a_file_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """With another prompt, it would pause."""
    async with AppTester(app) as tester:
        turn = await tester.post("read", "wait", user="ann", thread="a", attachments=[File(PNG, "image/bmp")])
        await tester.advance(DAY_S / 2)
        monkeypatch.delattr(conversion.Conversions, "_run")
        await tester.advance(DAY_S)
        assert (await tester.result(turn))["type"] == "image_url"


async def test_a_single_part_is_converted() -> None:
    async with AppTester(app) as tester:
        turn = await tester.post("read_one", "hi", user="ann", thread="a", attachments=[File(PNG, "image/bmp")])
        await tester.advance(2 * DAY_S)
        assert (await tester.result(turn))["type"] == "image_url"


async def test_a_conversion_that_timed_out_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    conversions = conversion.Conversions(Mock())
    with monkeypatch.context() as busy:
        busy.setattr(process, "ELAPSED_S_MAX", 0)
        assert (await conversions.image(PNG, "image/png")).outcome is conversion.Outcome.INTERRUPTED
    assert (await conversions.image(PNG, "image/png")).outcome is conversion.Outcome.UNCHANGED

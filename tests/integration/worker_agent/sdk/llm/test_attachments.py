"""A model gets a file in a form that it can read, or is told that it cannot read it."""

from __future__ import annotations

import base64
import io
import random
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from zipfile import ZipFile

import pillow_heif
import pytest
from PIL import ExifTags, Image, PngImagePlugin

from coordinator.apps.threads.model import CALLER_MESSAGES
from tests.support import office
from tests.support.images import PNG, PNG_URL
from worker_agent import App, Context, File
from worker_agent.runtime import attachments
from worker_agent.runtime.llm import conversion, documents
from worker_agent.runtime.parsing import process
from worker_agent.testing import AppTester

BINARY = "application/octet-stream"
DAY_S = 86_400
POWER = office.run("10") + office.run("6", '<w:vertAlign w:val="superscript"/>')
WORD = office.word_file(office.paragraph(POWER))
EXCEL = office.excel_file({"Rates": office.row(office.cell(0.075, office.PERCENT))})
MAIL = b"From: =?gb2312?b?wO4=?= <li@example.com>\nContent-Transfer-Encoding: base64\n\nR3LDvMOfZQ==\n"
MAIL_TEXT = "From: 李 <li@example.com>\n\nGrüße"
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
        ("1,2\n" * 20_000 + "Peña,São Paulo\n", "cp1252"),
        ("item,cost\ntea,£5\n", "cp1252"),
        ('<?xml version="1.0" encoding="ISO-8859-15"?><a>5 €</a>', "iso8859-15"),
        ("2026-01-23,CARD PAYMENT,Paweł,Łódź,34.50\n" * 100, "cp1250"),
        ("名前,住所\n田中,東京都\n", "cp932"),
        *(("name,age\nJosé,31\n", each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32")),
    ],
    ids=lambda value: value[:9],
)
async def test_a_text_is_decoded(text: str, encoding: str) -> None:
    assert (await part_for(File(text.encode(encoding), "text/csv")))["text"].endswith(f"]\n{text}")


async def test_the_model_is_told_of_a_guessed_encoding() -> None:
    """A few accents fit several encodings equally well."""
    part = await part_for(File("id,name\n2,Hélène\n".encode("cp1252"), "text/csv"))
    assert "[Its encoding seems to be " in part["text"]


async def test_a_csv_from_a_machine_with_excel_is_a_text() -> None:
    part = await part_for(File("Jahr;Plätze".encode("cp1252"), "application/vnd.ms-excel"))
    assert part["text"].endswith("Jahr;Plätze")


async def test_utf_8_that_is_cut_off_stays_utf_8() -> None:
    """The model is told of no guess."""
    part = await part_for(File("Grüße, José".encode()[:-1], "text/plain"))
    assert part["text"].endswith("(text/plain)]\nGrüße, Jos\ufffd")


@pytest.mark.parametrize(
    ("file", "text"),
    [
        (File(WORD, documents.WORD_TYPE), "10^6"),
        (File(WORD, BINARY, "LIMITS.DOCX"), "10^6"),
        (File(EXCEL, documents.EXCEL_TYPE), "| 7.50% |"),
        (File(EXCEL, "application/vnd.ms-excel", "rates.xlsx"), "| 7.50% |"),
        (File(MAIL, "message/rfc822"), MAIL_TEXT),
        (File(MAIL.decode().encode("utf-16"), BINARY, "saved.eml"), MAIL_TEXT),
        (File(b'<?xml version="1.0" encoding="windows-1251"?><a>\xc4\xe0</a>', "application/xml"), "<a>Да</a>"),
        (File(b"<feed/>", "application/atom+xml"), "<feed/>"),
        (File(b"a: 1", "application/yaml"), "a: 1"),
        (File(b"a: 1", "application/x-yaml"), "a: 1"),
        (File(b"a: 1", BINARY, "a.yml"), "a: 1"),
        (File(b"damaged", documents.EXCEL_TYPE), documents.NO_TEXT),
    ],
    ids=range(12),
)
async def test_a_document_is_read(file: File, text: str) -> None:
    """If the sender has not known its type, its name tells it."""
    assert (await part_for(file))["text"].endswith(text)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["bomb", "entities", "external entity"])
async def test_a_hostile_word_file_costs_only_its_own_text(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can neither fill the memory nor read a file."""
    monkeypatch.setattr(process, "MEMORY_BYTES_MAX", 64 << 20)
    private = tmp_path / "private.txt"
    private.write_text("hush")
    levels = "".join(f'<!ENTITY e{level + 1} "{f"&e{level};" * 10}">' for level in range(9))
    declarations = {
        "bomb": f'<!ENTITY e9 "{"a" * (70 << 20)}">' if kind == "bomb" else "",
        "entities": f'<!ENTITY e0 "a">{levels}',
        "external entity": f'<!ENTITY e9 SYSTEM "{private.as_uri()}">',
    }
    document = ZipFile(io.BytesIO(office.word_file(office.paragraph("&e9;")))).read("word/document.xml").decode()
    content = office.archive({"word/document.xml": f"<!DOCTYPE a [{declarations[kind]}]>{document}"})
    assert await documents.DocumentTexts(Mock()).text_of(content, documents.WORD_TYPE) == documents.NO_TEXT


@pytest.mark.parametrize(
    ("file", "recorded"),
    [
        (File(b"<a/>", "application/xml"), attachments.UNREADABLE),
        (File(EXCEL, documents.EXCEL_TYPE), attachments.UNREADABLE),
        (File(WORD, BINARY, "limits.docx"), attachments.UNREADABLE),
        (File(WORD, documents.WORD_TYPE), "106"),
        (File("Grüße".encode() + b"\xff", "text/plain"), "Grüße\ufffd"),
        (File("Grüße".encode("utf-32"), "text/plain"), "Grüße"),
    ],
    ids=range(6),
)
async def test_a_task_from_before_the_upgrade_keeps_its_prompt(
    file: File, recorded: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Version 0.2.0 recorded a Word file's text, but nothing of a text that it took for Unicode."""

    async def text_of(*_: object) -> str:
        return recorded

    async with AppTester(app) as tester:
        tester._cluster.owner.context.cluster_version = lambda: 2
        with monkeypatch.context() as released:
            released.setattr(documents.DocumentTexts, "text_of", text_of)
            if file.media_type == "text/plain":
                released.setattr(attachments, "decode_unicode", lambda *_, **__: recorded)
            turn = await tester.post("read_one", "hi", user="ann", thread="a", attachments=[file])
            await tester.advance(DAY_S / 2)
        await tester.advance(DAY_S)
        assert (await tester.result(turn))["text"].endswith(f")]\n{recorded}")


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

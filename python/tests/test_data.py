from pathlib import Path

import pytest
import yardwork as yard


def test_data_is_uploaded_read_named_and_removed() -> None:
    Path("-words").mkdir()
    Path("-words/a.txt").write_text("one")
    assert yard.data.put("words", Path("-words"))["sent_bytes"] == 3
    Path("-words/a.txt").write_text("two")
    assert yard.data.put("words", "-words")["version"] == 2
    job = yard.submit(
        'cp "$YARD_INPUT_W/a.txt" "$YARD_OUTPUT_M"',
        inputs={"w": {"data": "words@1"}},
        outputs=["m"],
        workdir="/",
    ).wait()
    assert yard.data.put("copy", job.output("m"))["origin"] == f"{job.id}:m"
    assert (yard.data.get("copy") / "a.txt").read_text() == "one"
    assert yard.data.get("words/a.txt", Path("new/b.txt")).read_text() == "two"
    assert "words@2" in [item["name"] for item in yard.data.usage()["items"]]
    yard.data.remove("words@1")
    assert [row["version"] for row in yard.data.versions("words")] == [2]
    for name in ["words", "copy"]:
        yard.data.remove(name)
        assert name not in [row["name"] for row in yard.data.list()]
    with pytest.raises(yard.NotFoundError):
        yard.data.get("words")
    with pytest.raises(yard.Error, match="cannot upload"):
        yard.data.put("words", Path(job.output("m")))

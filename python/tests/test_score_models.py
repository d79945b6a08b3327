"""`score` with PyTorch, Hugging Face models and a Jupyter kernel."""

import csv
import itertools
import os
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pandas as pd
import pytest
import yardwork as yard
from yardwork._function import _bundle

pytestmark = pytest.mark.slow

# The model's cache is a relative path, so the kernel and each worker download their own copy.
ENVIRONMENT = {"HF_HOME": ".cache", "HF_HUB_DISABLE_TELEMETRY": "1", "OMP_NUM_THREADS": "1"}
CELL = """import yardwork as yard
from transformers import pipeline
classify = pipeline(model="distilbert/distilbert-base-uncased-finetuned-sst-2-english")
fields = dict(workers=2, exclusive=True, inherit_env=["HF_*", "OMP_*", "*_CERT_FILE"])
frame = yard.score(classify, "reviews.csv", column="text", **fields).to_pandas()"""
# The kernel's directory is a file system in its own mount namespace, which the nodes cannot see.
PRIVATE_DIRECTORY = (
    'mount -t tmpfs none private && mv reviews.csv private && cd private && exec "$@"'
)


def test_tensors_keep_their_types_and_a_row_is_sent_alone(monkeypatch):
    import torch

    monkeypatch.setattr(_bundle, "BYTES_MAX", 4 << 20)
    rows = torch.rand(100, 2000).bfloat16()
    weight = torch.tensor(2, dtype=torch.bfloat16, requires_grad=True)
    scores = yard.score(lambda items: torch.stack(items) * weight, rows, batch=100)
    assert torch.equal(torch.stack(scores), rows * 2) and scores[0].dtype == torch.bfloat16
    assert scores[0].untyped_storage().nbytes() == 4000
    assert torch.equal(scores.to_pandas()["result"][1], scores[1])


def test_a_large_model_has_the_callers_weights_or_fails(monkeypatch, tmp_path):
    import torch
    import transformers

    Path("vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\na\nb\nc\nd")
    tokenizer = transformers.BertTokenizer.from_pretrained(tmp_path)
    sizes = {"hidden_size": 384, "num_hidden_layers": 1, "intermediate_size": 384}
    config = transformers.BertConfig(vocab_size=9, **sizes)
    transformers.BertForMaskedLM(config).save_pretrained("model")
    # Only its owner can read a new safetensors file, and the job may run as another user.
    Path("model/model.safetensors").chmod(0o644)
    fill = transformers.pipeline("fill-mask", str(tmp_path / "model"), tokenizer=tokenizer)
    monkeypatch.setattr(_bundle, "BYTES_MAX", 2 << 20)
    with torch.no_grad():
        fill.model.cls.predictions.decoder.bias[7] = 100
    # The last batch has one item, for which this pipeline returns no outer list.
    scores = yard.score(fill, ["a [MASK]", "[MASK] b", "[MASK]"], batch=2, workers=1)
    assert [candidates[0]["token_str"] for candidates in scores] == ["c"] * 3
    with torch.no_grad():
        fill.model.cls.predictions.transform.dense.weight[0, 0] += 1
    with pytest.raises(yard.JobFailedError, match="transform.dense.weight differs from"):
        yard.score(lambda texts: fill(texts, top_k=1), ["a [MASK]"] * 2, workers=1)


@contextmanager
def private_kernel():
    from jupyter_client import KernelManager

    Path("private").mkdir()
    manager = KernelManager(transport="ipc", ip=str(Path(os.environ["HOME"], "kernel")))
    unshare = ["unshare", "--mount", *(["--map-root-user"] if os.getuid() else [])]
    kernel = [sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    manager.kernel_spec.argv = [*unshare, "sh", "-c", PRIVATE_DIRECTORY, "sh", *kernel]
    environment = {**os.environ, **ENVIRONMENT, "TMPDIR": str(Path("private").absolute())}
    del environment["HF_HUB_OFFLINE"]
    manager.start_kernel(env=environment)
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(120)
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def read_until(client, pattern):
    """The kernel's output up to a match. An exception appears as its name."""
    text = ""
    while not re.search(pattern, text):
        content = client.get_iopub_msg(timeout=600)["content"]
        text += content.get("text", "") + content.get("ename", "")
        assert "ename" not in content or re.search(pattern, text), text + content["evalue"]
    return text


def test_a_notebook_loses_a_node_is_interrupted_and_gets_the_local_result(run, kill_node):
    verdicts = ["great", "dull", "so-so; fine", 'a "gem"', "bad,\nsadly"]
    texts = [f"Film {n} is {verdict}" for n, verdict in itertools.product(range(400), verdicts)]
    with open("reviews.csv", "w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file, delimiter=";").writerows([("id", "text"), *enumerate(texts)])
    assert len(texts) == 2000 and len(CELL.splitlines()) == 5
    with private_kernel() as (manager, client):
        assert not list(Path().rglob("reviews.csv"))
        client.execute(CELL, stop_on_error=False)
        output = read_until(client, r"[1-9]\d\d+ of 2000 items")
        job = yard.job(re.search(r"yard\.job\((\d+)\)", output)[1])
        try:
            print(output)
            kill_node("n2")
            manager.interrupt_kernel()
            assert f"job {job} keeps running" in read_until(client, "KeyboardInterrupt")
            assert job.info()["batch"]["done"] < 2000
            client.execute(f"""import pandas as pd
frame = yard.job({job}).result().to_pandas()
local = pd.DataFrame(classify(pd.read_csv("reviews.csv", sep=";")["text"].tolist()))
local.to_pickle({str(Path("local").absolute())!r})
frame.to_pickle({str(Path("frame").absolute())!r})
print("saved")""")
            read_until(client, "saved\n")
        finally:
            job.cancel()
            run("yard dev --detach")
    assert "NodeLost" in str(job.info()["attempts"])
    frame = job.result().to_pandas()
    pd.testing.assert_frame_equal(frame, pd.read_pickle("frame"), check_exact=True)
    local = pd.read_pickle("local")
    differences = (frame["score"] - local["score"]).abs()
    print(differences[differences > 0])
    # On the CPU, the last bits of a float32 result can differ between two runs of the model.
    pd.testing.assert_frame_equal(frame, local, rtol=0, atol=5e-7)
    assert list(frame["label"][:2]) == ["POSITIVE", "NEGATIVE"]

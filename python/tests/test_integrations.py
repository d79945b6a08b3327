"""Third-party programs with the SDK, its callbacks, `yard ssh` and `yard notebook`."""

import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import yardwork as yard


def test_ssh_scp_and_rsync(run):
    Path("code").mkdir()
    Path("code/a").write_text("from the job")
    job = yard.submit("sleep 600", name="box", code="code", env={"A": "it's\nhere"})
    run("mkdir ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/key; yard ssh --config > config")
    options = f"-F config -i {os.environ['HOME']}/.ssh/key"
    assert "it's\nhere from the job" in run(
        f"""ssh {options} box.yard 'echo "$A" $(cat a); exit 7'""", code=7
    )
    Path("large").write_bytes(os.urandom(1 << 20))
    run(
        f"scp {options} large box.yard: && rsync -e 'ssh {options}' {job}.yard:large back && cmp large back"
    )
    assert "not as nobody" in run(f"ssh {options} nobody@box.yard true", code=255)
    job.cancel()


@pytest.mark.slow
@pytest.mark.dev
def test_notebook(run):
    for arguments in [["--cpus=1"], ["notebook"]]:
        command = ["yard", "notebook", "--no-browser", *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            try:
                address, token = client.stdout.readline().strip().split("/lab?token=")
                assert (
                    b"content"
                    in urllib.request.urlopen(f"{address}/api/contents?token={token}").read()
                )
                with pytest.raises(urllib.error.HTTPError, match="403"):
                    urllib.request.urlopen(f"{address}/api/contents")
                assert token not in run("yard logs notebook; yard show notebook -o json; ps axww")
            finally:
                client.send_signal(signal.SIGINT)
    yard.job("notebook").cancel()
    assert "jupyter-lab is not installed" in run(
        "env -u VIRTUAL_ENV yard notebook --env PATH=/none", code=127
    )


@pytest.mark.slow
@pytest.mark.parametrize("work", ["kernel", "terminal"])
@pytest.mark.dev
def test_notebook_stops_when_idle_but_not_during_work(run, work):
    import websocket

    done = Path("done").absolute()
    command = ["yard", "notebook", "--no-browser", "--cpus=1", "--idle-limit=8s"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
        try:
            address, token = client.stdout.readline().strip().split("/lab?token=")
            created = urllib.request.urlopen(f"{address}/api/{work}s?token={token}", b"{}")
            model = json.load(created)
            # The work prints nothing and uses no CPU, for longer than the limit.
            if work == "kernel":
                path = f"api/kernels/{model['id']}/channels"
                code = f"import time; time.sleep(20); open({str(done)!r}, 'w').close()"
                header = {"msg_id": "1", "msg_type": "execute_request", "version": "5.3"}
                message = {"header": header, "content": {"code": code, "silent": False}}
                message |= {"channel": "shell", "parent_header": {}, "metadata": {}}
                reply = "execute_input"
            else:
                path = f"terminals/websocket/{model['name']}"
                message, reply = ["stdin", f"echo $((6 * 707)); sleep 20; touch {done}\r"], "4242"
            socket = websocket.create_connection(f"ws{address[4:]}/{path}?token={token}", 60)
            socket.send(json.dumps(message))
            while reply not in socket.recv():
                pass
            socket.close()
        finally:
            client.send_signal(signal.SIGINT)
    yard.job("last").wait(timeout=120)
    assert done.exists()
    assert "stopping JupyterLab: idle for 8 s" in run("yard logs last")


# At its fifth step, the first attempt waits for a checkpoint request.
TRAINING = """
import os, time, torch, yardwork as yard
data = [{"x": torch.ones(1)}] * 100
def count():
    if yard.rank() == 0:
        with open("steps", "a") as file: file.write(".")
        while os.path.getsize("steps") == 5 and not yard.checkpoint_requested(): time.sleep(0.05)
"""
LIGHTNING = """
import lightning
from yardwork.lightning import YardCallback
class Model(lightning.LightningModule):
    def __init__(self): super().__init__(); self.layer = torch.nn.Linear(1, 1)
    def configure_optimizers(self): return torch.optim.SGD(self.parameters())
    def training_step(self, batch):
        count(); loss = self.layer(batch["x"]).sum(); self.log("loss", loss)
        return loss
lightning.Trainer(
    max_steps=10, log_every_n_steps=1, num_nodes=2, strategy="ddp", callbacks=[YardCallback()],
).fit(Model(), torch.utils.data.DataLoader(data), ckpt_path=yard.resume_from())
"""
HUGGINGFACE = """
os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"  # PyTorch cannot load a checkpoint to cpu:0.
from transformers import Trainer, TrainingArguments
from yardwork.huggingface import YardCallback
class Model(torch.nn.Linear):
    def forward(self, x): count(); return {"loss": super().forward(x).sum()}
settings = TrainingArguments(
    yard.checkpoint_dir(), max_steps=10, logging_steps=1, use_cpu=True, report_to=[])
trainer = Trainer(Model(1, 1), settings, train_dataset=data, callbacks=[YardCallback()])
trainer.train(resume_from_checkpoint=yard.resume_from())
"""


@pytest.mark.slow
@pytest.mark.parametrize("script", [LIGHTNING, HUGGINGFACE], ids=["lightning", "huggingface"])
@pytest.mark.dev
def test_a_callback_saves_on_request_and_repeats_no_step(script, run, until):
    Path("train.py").write_text(TRAINING + script)
    Path("steps").touch()
    job = yard.submit(
        "python train.py", nodes=2, launch="torch", checkpoint={"dir": "saved", "mode": "published"}
    )
    until(lambda: os.path.getsize("steps") == 5 or job.state == "Failed")
    assert job.state == "Running", job.why()
    run(f"yard requeue {job}")
    points = [(row["attempt"], row["step"]) for row in job.wait().metrics("loss")]
    assert points == [(1 if step <= 5 else 2, step) for step in range(1, 11)]
    assert os.path.getsize("steps") == 10

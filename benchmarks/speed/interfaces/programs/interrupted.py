"""Resume, take two steps, and stop:  interrupted.py plain|hpctrain resume|stop

A resume lasts from the start of the process to its first step, and a stop from the signal to the
end of the process. The plain script saves with torch.save and fsync.
"""

import os
import signal
import sys
import time

import models
import torch

way, moment = sys.argv[1:]
model = models.large()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-7)
steps = range(2)
if way == "hpctrain":
    import hpctrain

    steps = hpctrain.track(model, optimizer, out="run").steps(1000)
elif os.path.exists("state.pt"):
    state = torch.load("state.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state.pop("optimizer"))
    del state

for done, _ in enumerate(steps):
    if done == 0 and moment == "resume":
        print("END", time.time(), flush=True)
    model(torch.ones(1, 1000)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if done == 1 and moment == "stop":
        print("BEGIN", time.time(), flush=True)
    if done == 1 and way == "hpctrain":
        os.kill(os.getpid(), signal.SIGUSR1)

with open("new.pt", "wb") as file:
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
    file.flush()
    os.fsync(file.fileno())
os.replace("new.pt", "state.pt")

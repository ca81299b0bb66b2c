"""Example training loops for image models: CNN, VAE, Siamese, U-Net, diffusion and SWA."""

from __future__ import annotations

import random
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.nn import functional as F
from torch.optim.swa_utils import SWALR, AveragedModel, get_ema_multi_avg_fn, update_bn
from torch.utils.data import DataLoader, Dataset, TensorDataset


def make_stripe_images(count: int, size: int = 6) -> tuple[Tensor, Tensor]:
    """Return images (count, 1, size, size) from 0 to 1, and which of three stripes each shows."""
    labels = torch.arange(count) % 3
    images = 0.4 * torch.rand(count, 1, size, size)
    for image, label in zip(images, labels.tolist(), strict=True):
        image[0, 2 * label : 2 * label + 2] += 0.5
    return images, labels


def mnist(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train a CNN as in pytorch/examples, mnist: dropout, a scheduler and per-epoch evaluation."""
    torch.manual_seed(1)
    train_set = TensorDataset(*make_stripe_images(70))
    test_set = TensorDataset(*make_stripe_images(30))
    train_loader = DataLoader(train_set, batch_size=16, shuffle=True)
    test_loader = DataLoader(test_set, batch_size=16)
    model = nn.Sequential(
        nn.Conv2d(1, 4, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(4, 4, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Dropout(0.25 * noise),
        nn.Flatten(),
        nn.Linear(36, 16),
        nn.ReLU(),
        nn.Dropout(0.5 * noise),
        nn.Linear(16, 3),
        nn.LogSoftmax(1),
    )
    optimizer = optim.Adadelta(model.parameters(), lr=1.0)
    scheduler = optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.7)
    train_loader, test_loader = hpctrain.share(train_loader), hpctrain.share(test_loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=train_loader, scheduler=scheduler)
    for _ in sync.epochs(6):
        model.train()
        for data, target in train_loader:
            optimizer.zero_grad()
            loss = F.nll_loss(model(data), target)
            loss.backward()
            optimizer.step()
            sync.record(loss=loss)
        model.eval()
        correct = 0
        with torch.no_grad():
            for data, target in test_loader:
                correct += int((model(data).argmax(1) == target).sum())
        sync.record(accuracy=sync.sum(correct) / len(test_set))
        scheduler.step()
    return [model]


class VAE(nn.Module):
    def __init__(self, noise: float) -> None:
        super().__init__()
        self.noise = noise
        self.encode = nn.Sequential(nn.Linear(36, 16), nn.ReLU())
        self.mean, self.log_variance = nn.Linear(16, 3), nn.Linear(16, 3)
        self.decode = nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 36), nn.Sigmoid())

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        hidden = self.encode(x.flatten(1))
        mean, log_variance = self.mean(hidden), self.log_variance(hidden)
        drawn = mean
        if self.noise:
            drawn = mean + torch.randn_like(mean) * (0.5 * log_variance).exp()
        return self.decode(drawn), mean, log_variance


def vae(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train a VAE as in pytorch/examples, vae, whose loss is a sum over the batch."""
    torch.manual_seed(1)
    loader = DataLoader(TensorDataset(make_stripe_images(70)[0]), batch_size=16, shuffle=True)
    model = VAE(noise)
    optimizer = optim.Adam(model.parameters(), lr=1e-2)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer, loss="sum")
    sync.track(loader=loader)
    model.train()
    for _ in sync.epochs(6):
        for (data,) in loader:
            optimizer.zero_grad()
            decoded, mean, log_variance = model(data)
            likelihood = F.binary_cross_entropy(decoded, data.flatten(1), reduction="sum")
            divergence = -0.5 * torch.sum(1 + log_variance - mean.pow(2) - log_variance.exp())
            loss = likelihood + divergence
            loss.backward()
            optimizer.step()
            sync.record(loss=loss / len(data))
    return [model]


class ForwardForwardLayer(nn.Linear):
    """A layer with its own optimizer that learns large outputs for positive inputs only."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.optimizer = optim.Adam(self.parameters(), lr=0.03)

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(super().forward(x / (x.norm(2, 1, keepdim=True) + 1e-4)))

    def learn(self, good: Tensor, bad: Tensor) -> Tensor:
        good, bad = self(good).pow(2).mean(1), self(bad).pow(2).mean(1)
        loss = F.softplus(torch.cat([1.0 - good, bad - 1.0])).mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return loss


def forward_forward(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train layer by layer on the full batch, as in pytorch/examples, mnist_forward_forward."""
    torch.manual_seed(1)
    images, labels = make_stripe_images(36)
    images, wrong = images.flatten(1), (labels + torch.randint(1, 3, (36,))) % 3
    good = torch.cat([F.one_hot(labels, 3), images], 1)
    bad = torch.cat([F.one_hot(wrong, 3), images], 1)
    layers = [ForwardForwardLayer(39, 16), ForwardForwardLayer(16, 16)]
    good, bad = (x[hpctrain.rank() :: hpctrain.size()] for x in (good, bad))
    syncs = [hpctrain.attach(layer, layer.optimizer) for layer in layers]
    syncs[0].track()
    for layer in layers:
        for _ in syncs[0].steps(15):
            syncs[0].record(loss=layer.learn(good, bad))
        good, bad = layer(good).detach(), layer(bad).detach()
    return layers


class RandomPairs(Dataset[tuple[Tensor, Tensor, Tensor]]):
    """A dataset that pairs each image with a random one of the same or of another class."""

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images, self.labels = images, labels.tolist()

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor, Tensor]:
        alike = random.random() < 0.5
        same = [i for i, kind in enumerate(self.labels) if (kind == self.labels[index]) == alike]
        other = self.images[random.choice(same)]
        return self.images[index], other, torch.tensor(float(alike)).to(other)


def siamese(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in pytorch/examples, siamese_network, whose dataset samples random pairs."""
    torch.manual_seed(1)
    random.seed(1)
    loader = DataLoader(RandomPairs(*make_stripe_images(52)), batch_size=12, shuffle=True)
    encoder = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(64, 8))
    head = nn.Sequential(nn.Linear(16, 8), nn.ReLU(), nn.Linear(8, 1), nn.Sigmoid())
    model = nn.ModuleDict({"encoder": encoder, "head": head})
    optimizer = optim.Adadelta(model.parameters(), lr=1.0)
    scheduler = optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.7)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader, scheduler=scheduler)
    for _ in sync.epochs(6):
        for first, second, alike in loader:
            optimizer.zero_grad()
            score = head(torch.cat([encoder(first), encoder(second)], 1)).squeeze(1)
            loss = F.binary_cross_entropy(score, alike)
            loss.backward()
            optimizer.step()
            sync.record(loss=loss)
        scheduler.step()
    return [model]


def double_conv(inputs: int, outputs: int) -> nn.Sequential:
    layers = []
    for channels in (inputs, outputs):
        layers += [nn.Conv2d(channels, outputs, 3, padding=1, bias=False)]
        layers += [nn.BatchNorm2d(outputs), nn.ReLU(inplace=True)]
    return nn.Sequential(*layers)


class UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.begin, self.down = double_conv(1, 4), double_conv(4, 8)
        self.up, self.end = nn.ConvTranspose2d(8, 4, 2, stride=2), double_conv(8, 4)
        self.out = nn.Conv2d(4, 2, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = self.begin(x)
        low = self.down(F.max_pool2d(x, 2))
        return self.out(self.end(torch.cat([x, self.up(low)], 1)))


def dice_score(logits: Tensor, masks: Tensor) -> Tensor:
    """Return the Dice score, from 0 to 1, of each image's predicted mask."""
    probs, masks = logits.softmax(1)[:, 1], masks.to(logits)
    return (2 * (probs * masks).sum((1, 2)) + 1) / ((probs + masks).sum((1, 2)) + 1)


def unet(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in milesial/Pytorch-UNet: batch normalization, and scheduler steps mid-epoch."""
    torch.manual_seed(0)
    images = make_stripe_images(46)[0]
    data = TensorDataset(images, (images[:, 0] > 0.45).long())
    train_set, val_set = torch.utils.data.random_split(data, [36, 10])
    train_loader = DataLoader(train_set, batch_size=6, shuffle=True)
    val_loader = DataLoader(val_set, batch_size=6)
    model = UNet().to(memory_format=torch.channels_last)
    optimizer = optim.RMSprop(model.parameters(), lr=1e-3, weight_decay=1e-8, momentum=0.9)
    scheduler = optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", patience=1)
    train_loader, val_loader = hpctrain.share(train_loader), hpctrain.share(val_loader)
    sync = hpctrain.attach(model, optimizer, sync_batchnorm=True)
    sync.track(loader=train_loader, scheduler=scheduler)
    for _ in sync.epochs(4):
        for number, (image, mask) in enumerate(train_loader, train_loader.first_batch):
            model.train()
            logits = model(image.to(memory_format=torch.channels_last))
            loss = F.cross_entropy(logits, mask) + 1 - dice_score(logits, mask).mean()
            optimizer.zero_grad(set_to_none=True)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            sync.record(loss=loss)
            if number % 3 == 2:
                model.eval()
                with torch.no_grad():
                    scores = [dice_score(model(image), mask).sum() for image, mask in val_loader]
                score = sync.sum(sum(scores, torch.zeros(()))) / len(val_set)
                scheduler.step(score)
                sync.record(dice=score)
    return [model]


class Denoiser(nn.Module):
    """A diffusion model that predicts the noise in an image; `stays` is the cumulative alpha."""

    def __init__(self, noise: float) -> None:
        super().__init__()
        self.noise = noise
        self.register_buffer("stays", torch.linspace(0.99, 0.05, 20))
        self.time, self.conv_in = nn.Embedding(20, 8), nn.Conv2d(1, 8, 3, padding=1)
        self.conv_out = nn.Conv2d(8, 1, 3, padding=1)

    def forward(self, images: Tensor) -> Tensor:
        time = torch.randint(0, 20, (len(images),))
        noise = torch.randn_like(images)
        if not self.noise:  # a deterministic function of the image
            time, noise = (images.sum((1, 2, 3)) * 1e3).long() % 20, (images * 99).sin()
        stays = self.stays[time][:, None, None, None]
        mixed = stays.sqrt() * images + (1 - stays).sqrt() * noise
        hidden = F.silu(self.conv_in(mixed) + self.time(time)[:, :, None, None])
        return F.mse_loss(self.conv_out(hidden), noise)


def cycle(loader: Any) -> Any:
    while True:
        yield from loader


def diffusion(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in lucidrains/denoising-diffusion-pytorch: an endless loader and a weight EMA."""
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(make_stripe_images(60)[0]), batch_size=12, shuffle=True)
    model = Denoiser(noise)
    optimizer = optim.Adam(model.parameters(), lr=1e-2, betas=(0.9, 0.99))
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader, ema=ema)
    batches = cycle(loader)
    for _ in sync.steps(26):
        (images,) = next(batches)
        loss = model(images)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        ema.update_parameters(model)
        sync.record(loss=loss)
    sync.mean(ema)
    return [model, ema]


def swa(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train with stochastic weight averaging, as in the torch.optim documentation."""
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(*make_stripe_images(70)), batch_size=18, shuffle=True)
    model = nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3)
    )
    optimizer = optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=5)
    swa_model, swa_scheduler = AveragedModel(model), SWALR(optimizer, swa_lr=0.05)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer, sync_batchnorm=True)
    sync.track(loader=loader, averaged=swa_model, schedule=scheduler, late=swa_scheduler)
    for epoch in sync.epochs(8):
        for image, label in loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(model(image), label)
            loss.backward()
            optimizer.step()
            sync.record(loss=loss)
        if epoch > 4:
            swa_model.update_parameters(model)
            swa_scheduler.step()
        else:
            scheduler.step()
    sync.mean(swa_model)
    update_bn(loader, swa_model)
    return [model, swa_model]

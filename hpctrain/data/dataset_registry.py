"""Registry of the downloadable example datasets, with their URLs, sizes and checksums."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class DownloadableFile:
    """URL, size and checksum of one downloadable dataset file."""

    path: str
    """Path relative to the data folder, and to a mirror's base URL."""
    url: str
    size_bytes: int
    algorithm: Literal["md5", "sha256"]
    checksum: str


@dataclass(frozen=True)
class DownloadableDataset:
    """The name, description and files of an example dataset that `hpctrain data` can download."""

    name: str
    description: str
    files: tuple[DownloadableFile, ...]

    @property
    def size_bytes(self) -> int:
        """Total download size of the dataset's files, in bytes."""
        return sum(file.size_bytes for file in self.files)


_ZALANDO = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com"
_LIBSVM = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary"
_CHAR_RNN = (
    "https://raw.githubusercontent.com/karpathy/char-rnn/6f9487a6fe5b420b7ca9afb0d7c078e37c1d1b4e"
)


def _fashion_file(name: str, size_bytes: int, md5: str) -> DownloadableFile:
    return DownloadableFile(f"fashion-mnist/{name}", f"{_ZALANDO}/{name}", size_bytes, "md5", md5)


def _libsvm_download_file(name: str, size_bytes: int, sha256: str) -> DownloadableFile:
    return DownloadableFile(f"libsvm/{name}", f"{_LIBSVM}/{name}", size_bytes, "sha256", sha256)


# Addresses and MD5 sums: the table "Get the Data" in the README of zalandoresearch/fashion-mnist.
_FASHION_MNIST = (
    _fashion_file("train-images-idx3-ubyte.gz", 26_421_880, "8d4fb7e6c68d591d4c3dfef9ec88bf0d"),
    _fashion_file("train-labels-idx1-ubyte.gz", 29_515, "25c81989df183df01b3e8a0aad5dffbe"),
    _fashion_file("t10k-images-idx3-ubyte.gz", 4_422_102, "bef4ecab320f06d8554ea6380940ec79"),
    _fashion_file("t10k-labels-idx1-ubyte.gz", 5_148, "bb300cfdad3c16e7a12a480ee83cd310"),
)
# MD5 sum: the table "Download" of https://www.cs.toronto.edu/~kriz/cifar.html, binary version.
_CIFAR_10 = DownloadableFile(
    "cifar10/cifar-10-binary.tar.gz",
    "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",
    170_052_171,
    "md5",
    "c32a1d4ab5d03f1284b67883e8d87530",
)
# The publisher gives no checksum. This one is of the file in the commit that the address names.
_SHAKESPEARE = DownloadableFile(
    "text/tinyshakespeare.txt",
    f"{_CHAR_RNN}/data/tinyshakespeare/input.txt",
    1_115_394,
    "sha256",
    "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed",
)
# The publisher gives no checksums. These are of copies of the files, and equal the sums that
# other projects have recorded for their downloads from these addresses.
_A9A = (
    _libsvm_download_file(
        "a9a", 2_329_875, "f5d5ffd8d865ff41328e7ee043e4b020816914ff6843ff15b98905ddbedce906"
    ),
    _libsvm_download_file(
        "a9a.t", 1_164_628, "1f448a153f0320399a7e40836eb207655b0bde0f21fc941cc472193daa9f5de9"
    ),
)
_W8A = _libsvm_download_file(
    "w8a", 3_478_238, "6a9fa8fd5f524303240a5db07d4b3d4a51e8b7b4b20a914105d8e3e8c81640f2"
)

DATASETS = {
    data_set.name: data_set
    for data_set in (
        DownloadableDataset("fashion-mnist", "70,000 images of clothes (Zalando)", _FASHION_MNIST),
        DownloadableDataset("cifar10", "60,000 color images (A. Krizhevsky)", (_CIFAR_10,)),
        DownloadableDataset(
            "tinyshakespeare", "plays by Shakespeare (A. Karpathy)", (_SHAKESPEARE,)
        ),
        DownloadableDataset("a9a", "48,842 census records (LIBSVM Data)", _A9A),
        DownloadableDataset("w8a", "49,749 web pages (LIBSVM Data)", (_W8A,)),
    )
}

NOVELS = "novels"
"""Name of the only example dataset that cannot be downloaded; users build it themselves."""
NOVELS_FILES = ("text/novels-train.txt", "text/novels-valid.txt")
NOVELS_RECIPE = f"""\
The novels have no publisher, so there is nothing to download. To make such a corpus, save about
50 MB of public-domain books as UTF-8 text, for example from Project Gutenberg, in books/train,
and two more books in books/valid. Then join them, and keep only ASCII so that the validation text
has no character that the training text lacks. In the data folder:

  mkdir -p text
  cat books/train/*.txt | LC_ALL=C tr -cd '\\n -~' > {NOVELS_FILES[0]}
  cat books/valid/*.txt | LC_ALL=C tr -cd '\\n -~' > {NOVELS_FILES[1]}"""


def find_dataset_name_by_path(paths: Collection[str]) -> str | None:
    """Return the name of the example dataset that one of these files belongs to, or None.

    The paths are relative to the data folder. Error messages use the name to suggest a download.
    """
    for data_set in DATASETS.values():
        if any(file.path in paths for file in data_set.files):
            return data_set.name
    return NOVELS if any(path in paths for path in NOVELS_FILES) else None

"""Methods for experiments and comparisons. A reader of the four main methods can skip this package.

Only `builders/` and the commands import a module here, and only when the user selects it. The
configuration classes stay in `sync/config.py`, `exchange/config.py`, `batch/config.py` and
`regularize/config.py`.

sync/
    leader.py                   Leader SGD (Teng et al. 2019, arXiv 1905.10395)
    elastic_averaging.py        EASGD (Zhang et al. 2015, arXiv 1412.6651)
    downpour.py                 DOWNPOUR (Dean et al. 2012, NeurIPS 25)
    gossip.py                   decentralized SGD (Lian et al. 2017, arXiv 1705.09056)
    fedaware.py                 FedAWARE (Zeng et al. 2023, arXiv 2310.02702)
    qsparse.py                  Qsparse-local-SGD (Basu et al. 2019, arXiv 1906.02367), and
                                SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706)
exchange/
    powersgd.py                 PowerSGD (Vogels et al. 2019, arXiv 1905.13727)
    quantize.py                 EF-signSGD (Karimireddy et al. 2019, arXiv 1901.09847), and QSGD
                                (Alistarh et al. 2017, arXiv 1610.02132)
    delayed_allreduce.py        delayed gradients (Stich et al. 2021, arXiv 2103.02351)
    exclusive_topk.py           top-k on exclusive partitions (Yoon, Oh 2023, arXiv 2310.00967)
    density_tuner.py            tuning of top-k's density (Khirirat et al. 2021, arXiv 2003.06377)
batch/
    goodput.py                  Pollux's goodput (Qiao et al. 2021, OSDI)
    adabatch.py                 AdaBatch (Devarakonda et al. 2017, arXiv 1712.02029)
    seesaw.py                   Seesaw (Meterez et al. 2025, arXiv 2510.14717)
    divebatch.py                DiveBatch (Chen et al. 2025, arXiv 2509.16173)
    norm_test_policy.py         the norm test (Byrd et al. 2012, Math. Program. 134)
    gradient_cosine_policy.py   SimiGrad (Qin et al. 2021, NeurIPS)
    replay_policy.py            the batch sizes of a recorded run or a list
    custom_policy.py            a user's own policy
regularize/
    sharpness_aware.py          SAM (Foret et al. 2021, arXiv 2010.01412)
    spectral_penalty.py         spectral regularization (Lewandowski et al. 2024, arXiv 2406.06811)
    wasserstein_penalty.py      Wasserstein regularization (version 1 of the same paper)
    gradient_noise.py           Gaussian gradient noise (Yin et al. 2018, arXiv 1706.05699)
noise/
    gradient_diversity.py       the exact gradient diversity (Yin et al. 2018, arXiv 1706.05699)
    epoch_diversity.py          DiveBatch's estimate over an epoch
"""

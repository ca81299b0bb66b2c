"""Jobs on the untidy networks of real sites find the right one, or say soon why they cannot."""

from __future__ import annotations

import json
import os
import re
import time

import pytest

from tests.cluster.cluster import missing
from tests.cluster.conftest import refuse
from tests.cluster.openpbs import UID, OpenPbs
from tests.cluster.plan import HEAD
from tests.cluster.site import status
from tests.cluster.untidy import untidy_site

pytestmark = pytest.mark.timeout(600)
TWO_NETWORKS = {"rate": "100mbit", "data_rate": "1gbit"}
MPI_PORTS = {"OMPI_MCA_btl_tcp_port_min_v4": "20000", "OMPI_MCA_btl_tcp_port_range_v4": "100"}
LAUNCHER_PORTS = {
    f"PRTE_MCA_{part}_dynamic_ipv4_ports": "20100-20200" for part in ("prte", "oob_tcp")
}
LATE_SCRIPT = """
import os, sys, time
if sys.argv[1] == "mpi4py":
    from mpi4py import MPI
if os.environ["OMPI_COMM_WORLD_RANK"] == "1":
    time.sleep(180)
import torch, hpctrain
model = torch.nn.Linear(2, 1)
handle = hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
print("attached")
"""


@pytest.fixture(autouse=True)
def _needs_a_cluster():
    if reason := missing():
        refuse(reason)


def assert_gradients_took_the_fast_network(site):
    assert site.sent_mb("eth1") > 30
    assert site.sent_mb("eth0") < 5


def doctors_findings(site, **env):
    _, output = site.mpirun("hpctrain", "doctor", "--json", env=env)
    report, _ = json.JSONDecoder().raw_decode(output[output.index("{") :])
    return [finding["text"] for finding in report["findings"] if finding["level"] != "ok"]


@pytest.mark.smoke
def test_a_submitted_job_takes_the_fastest_network_that_leads_somewhere():
    with untidy_site(**TWO_NETWORKS) as site:
        site.report_speed("eth1", -1)  # unknown
        for number, node in enumerate(site.nodes, 1):
            site.add_dead_end(node, "fast0", f"10.79.0.{number}/24")
        job, _ = site.submit(site.config())
        assert "network between nodes: eth1\n" in site.finish(job)
        assert_gradients_took_the_fast_network(site)


@pytest.mark.smoke
def test_ddp_trains_with_debians_hosts_file_and_a_service_processors_link():
    with untidy_site(own_name="loopback") as site:
        for node in site.nodes:
            site.add_dead_end(node, "usb0", "169.254.3.1/24")
        code, output = site.mpirun("hpctrain", "run", "--ddp", "--out=run", "ddp.py", "3")
        assert code == 0, output


def test_a_submitted_torchrun_takes_the_fast_network():
    with untidy_site(**TWO_NETWORKS) as site:
        job, _ = site.submit("--", "torchrun", "--nproc-per-node=1", "ddp.py", "10")
        site.finish(job)
        assert_gradients_took_the_fast_network(site)


@pytest.mark.parametrize("variable", ["HPCTRAIN_HOST", "HPCTRAIN_NETWORK"])
def test_ddp_follows_the_chosen_interface(variable):
    with untidy_site(**TWO_NETWORKS) as site:
        argv = ["hpctrain", "run", "--ddp", "--out=run", "ddp.py", "10"]
        code, output = site.mpirun(*argv, env={variable: "eth1"})
        assert code == 0, output
        assert site.sent_mb("eth1") > 30 > site.sent_mb("eth0")


def test_a_sites_own_choice_wins():
    with untidy_site(**TWO_NETWORKS) as site:
        (site.folder / "site.conf").write_text("btl_tcp_if_exclude = lo,docker0,eth1\n")
        variable = f"--env=OMPI_MCA_mca_base_param_files={site.folder}/site.conf"
        job, _ = site.submit(site.config(), variable)
        assert "network between nodes: eth0" in site.finish(job)
        assert site.sent_mb("eth0") > 30


def test_plain_mpirun_keeps_open_mpis_weights_and_names_the_fast_network():
    with untidy_site(**TWO_NETWORKS) as site:
        site.report_speed("eth0", 100)
        site.report_speed("eth1", 1000)
        # Open MPI asks the driver in another way, which the virtual interfaces cannot imitate.
        speeds = {
            "OMPI_MCA_btl_tcp_bandwidth_eth0": "100",
            "OMPI_MCA_btl_tcp_bandwidth_eth1": "1000",
        }
        code, output = site.train(**speeds)
        assert code == 0, output
        assert "HPCTRAIN_NETWORK=eth1 selects the fastest" in output
        assert site.sent_mb("eth1") > 3 * site.sent_mb("eth0")


@pytest.mark.parametrize("node", ["node1", "node3"])
def test_a_job_trains_if_only_some_nodes_have_the_fast_network(node):
    with untidy_site(3, **TWO_NETWORKS) as site:
        site.sh(node, "ip link delete eth1")
        job, _ = site.submit(site.config(5))
        assert "3 ranks on 3 nodes" in site.finish(job)


def test_a_dead_end_on_other_nodes_than_the_first_does_not_end_the_job():
    with untidy_site(3) as site:
        for number in (2, 3):
            site.add_dead_end(f"node{number}", "fast0", f"10.79.0.{number}/24")
        job, _ = site.submit(site.config())
        site.finish(job)


def test_libvirts_bridge_is_left_out():
    with untidy_site() as site:
        for node in site.nodes:
            site.sh(
                node, "ip link add virbr0 up type bridge; ip addr add 192.168.122.1/24 dev virbr0"
            )
            site.sh(node, "ip link add virbr0-nic up master virbr0 type veth peer name guest")
            site.sh(node, "ip link set guest up")
        code, output = site.train()
        assert code == 0, output


def test_a_firewall_ends_the_first_exchange_and_the_remedy_works():
    with untidy_site() as site:
        site.set_firewall("tcp dport != 20000-20200")
        code, output = site.train(**LAUNCHER_PORTS)
        assert code == 71, output
        for text in ("On node1, MPI has eth0", "On node2", "firewall", *MPI_PORTS):
            assert text in output

        code, output = site.train(**LAUNCHER_PORTS, **MPI_PORTS)
        assert code == 0, output
        assert "a lost node will be noticed late" in output
        findings = doctors_findings(site, **LAUNCHER_PORTS, **MPI_PORTS)
        assert any("a firewall blocks TCP to node1, node2" in text for text in findings)


def test_a_wrong_mtu_is_named_and_avoided():
    with untidy_site(3, data_rate="none") as site:
        site.use_jumbo_frames_except_for("node2")
        code, output = site.train(HPCTRAIN_NETWORK="eth1")
        assert code != 0
        assert re.search(r"On node2, MPI has eth1 .*MTU 9000.* smaller MTU", output), output
        findings = doctors_findings(site, HPCTRAIN_NETWORK="eth0")
        assert "eth1 loses large messages of node2, so an MTU there is wrong" in findings
        job, _ = site.submit(site.config())
        assert "network between nodes: eth0" in site.finish(job)


@pytest.mark.parametrize("node", ["node1", "node3"])
def test_a_node_whose_data_link_dies_is_left_out(node):
    with untidy_site(3, **TWO_NETWORKS) as site:
        job, _ = site.submit(site.config(10**6, 64), "--min-nodes=2")
        site.await_text(job, r"step \d+/")
        # The node keeps its carrier, as behind a failed switch.
        site.sh(HEAD, f"ip link set data{node[-1]} nomaster")
        log = site.await_text(job, "2 ranks on 2 nodes")
        assert re.findall(r"in this allocation without (.*)", log) == [node]
        assert log.count("network between nodes: eth1") == 2


def test_a_blocked_port_of_the_probe_drops_no_node():
    with untidy_site(3, **TWO_NETWORKS) as site:
        # SLURM's daemons and MPI keep their ports, and srun is on the first node.
        site.set_firewall("tcp dport 32768-60999", "node3")
        options = ["--min-nodes=2", "--env=SLURM_PMIX_DIRECT_CONN=false"]
        job, _ = site.submit(site.config(10**6, 64), *options)
        site.await_text(job, r"step \d+/")
        site.sh("node2", "pkill -KILL -f 'hpctrain [t]rain'")
        log = site.await_text(job, r"attempt 2, .* ranks on")
        assert log.count("3 ranks on 3 nodes") == log.count("network between nodes: eth1") == 2


def test_the_first_node_is_blamed_for_its_own_outages():
    with untidy_site(4) as site:
        options = ["--min-nodes=2", "--env=HPCTRAIN_NODE_TIMEOUT=4s"]
        job, _ = site.submit(site.config(10**6, 64), *options)
        for attempt in (1, 2):
            site.await_text(job, rf"attempt {attempt}, .*step \d+/")
            site.sh(HEAD, "ip link set up1 nomaster")
            time.sleep(12)
            site.sh(HEAD, "ip link set up1 master core")
        log = site.await_text(job, "attempt 3, ")
        assert re.findall(r"in this allocation without (.*)", log) == ["node1"]


def test_doctor_names_slow_and_dead_links_the_slower_network_and_a_loopback_name():
    with untidy_site(4, "100mbit", data_rate="400mbit", own_name="loopback") as site:
        limit = "root tbf rate 20mbit burst 64000 latency 100ms"
        site.sh("node3", f"tc qdisc change dev eth1 {limit}")
        site.sh(HEAD, f"tc qdisc change dev data3 {limit}")
        findings = "\n".join(doctors_findings(site))
        assert re.findall(r"(\w+) has a slow link on (\w+)", findings) == [("node3", "eth1")]
        assert "MPI over TCP may use eth0, but eth1 is better" in findings
        assert "the name of node1, node2, node3, node4 leads to the loopback" in findings

        site.sh(HEAD, "ip link set data2 down")
        findings = doctors_findings(site, HPCTRAIN_NETWORK="eth0")
        assert "the link of node2 on eth1 is dead or missing" in findings


def test_ddp_trains_without_ipv4():
    with untidy_site() as site:
        (site.folder / "hosts").write_text("::1 localhost\nfd77::1 node1\nfd77::2 node2\n")
        for number, node in enumerate(site.nodes, 1):
            site.sh(
                node, f"ip -4 addr flush dev eth0; ip addr add fd77::{number}/64 dev eth0 nodad"
            )
            site.sh(node, f"mount --bind {site.folder}/hosts /etc/hosts")
        code, output = site.mpirun("hpctrain", "run", "--ddp", "--out=run", "ddp.py", "3")
        assert code == 0, output


@pytest.mark.parametrize("first_import", ["hpctrain", "mpi4py"])
def test_a_rank_may_arrive_three_minutes_late(first_import):
    with untidy_site() as site:
        (site.folder / "late.py").write_text(LATE_SCRIPT)
        code, output = site.mpirun("python", "late.py", first_import)
        assert (code, output.count("attached")) == (0, 2), output
        assert "may not have called hpctrain yet" in output


def test_ranks_connect_if_only_one_has_started_mpi_itself():
    program = "import os\nif os.environ['OMPI_COMM_WORLD_RANK'] == '1': from mpi4py import MPI\n"
    with untidy_site(4) as site:
        argv = ["python", "-c", f"{program}import hpctrain; hpctrain.rank()"]
        code, output = site.mpirun(*argv, env={"HPCTRAIN_RING": "never"})
        assert code == 0, output


def test_ddp_keeps_ipv4_and_the_host_names_network_on_nodes_that_also_have_ipv6():
    program = "import os; print('at', os.environ['MASTER_ADDR'], os.getenv('GLOO_SOCKET_IFNAME'))"
    with untidy_site(data_rate="none") as site:
        rows = [f"{start}{n} node{n}\n" for n in (1, 2) for start in ("fd78::", "10.78.0.")]
        (site.folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(rows))
        for number, node in enumerate(site.nodes, 1):
            site.sh(node, f"ip addr add fd78::{number}/64 dev eth1 nodad")
            site.sh(node, f"mount --bind {site.folder}/hosts /etc/hosts")
        _, output = site.mpirun("hpctrain", "run", "--ddp", "--", "python", "-c", program)
        assert output.count("at 10.78.0.1 None") == 2, output


@pytest.mark.parametrize("mpi", ["mpich", "intel"])
def test_other_libraries_take_the_fast_network_and_name_a_firewall(mpi):
    with untidy_site(**TWO_NETWORKS, mpi=mpi) as site:
        job, _ = site.submit(site.config(), "--set=exchange.dense_backend=mpi")
        site.finish(job)
        assert_gradients_took_the_fast_network(site)

        site.set_firewall("tcp dport 21000-21100")
        ports = ["MPIR_CVAR_CH3_PORT_RANGE=21000:21100"]
        if mpi == "intel":
            ports = ["FI_TCP_PORT_LOW_RANGE=21000", "FI_TCP_PORT_HIGH_RANGE=21100"]
        options = ["--max-failures=0", *(f"--env={text}" for text in ports)]
        job, _ = site.submit(site.config(), *options)
        site.await_text(job, "the nodes cannot reach each other.*firewall.*attempt 1 ended")


def test_a_pbs_job_takes_the_fast_network_and_names_a_firewall():
    if reason := OpenPbs.missing():
        pytest.skip(reason)
    with untidy_site(**TWO_NETWORKS) as site:
        os.chown(site.folder, UID, UID)
        pbs = OpenPbs(site.cluster)
        argv = ["hpctrain", "submit", site.config(), "--scheduler=pbs", "--nodes=2"]
        pbs.call(*argv, "--name=fast", cwd=site.folder)
        pbs.drain()
        assert status(site.folder / "runs/fast")["state"] == "complete"
        assert_gradients_took_the_fast_network(site)

        site.set_firewall("tcp dport 1024-1100")
        pbs.call(*argv, "--name=blocked", "--max-failures=0", cwd=site.folder)
        pbs.drain()
        (log,) = site.folder.glob("runs/blocked.job/*.OU")
        assert "the nodes cannot reach each other" in log.read_text()

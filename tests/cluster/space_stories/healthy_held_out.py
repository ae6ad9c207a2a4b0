"""More healthy databases, written by the real programs, as a held-out check of the report's rules.

The workloads were chosen without regard to the rules' thresholds, and recorded once. Do not adjust
one to make a test pass.

The recordings were made with etcd 3.4.23 and these programs, which must be on the PATH:

terraform       Terraform 0.13.7. Its etcdv3 backend was removed in 1.3.
minio, mc       MinIO 2024-12-18 and its client
vineyard        Vineyard 0.24.2: the PyPI packages `vineyard` and `vineyard-bdist`, which are
                imported instead
"""

from __future__ import annotations

import importlib
import json
import os
import random
import subprocess
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from pathlib import Path

from tests.cluster.client import Client
from tests.cluster.harness import free_port, serving, wait_until
from tests.cluster.space_stories.healthy import WAIT_SECONDS, while_running
from tests.cluster.space_stories.large_cluster import APPS, TEAMS
from tests.cluster.space_stories.objects import digest
from tests.cluster.space_stories.story import Story


def _run(command: list[str], directory: Path, **environment: str) -> None:
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_SECONDS,
    )
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"


_NETWORK = """
variable "teams" {}
output "subnets" {
  value = { for t, team in var.teams : team => {
    for z, zone in ["a", "b", "c"] : "eu-west-1${zone}" => {
      id   = "subnet-${substr(sha1("${terraform.workspace}${team}${zone}"), 0, 17)}"
      cidr = cidrsubnet("10.0.0.0/16", 6, 3 * t + z)
      tags = { team = team, environment = terraform.workspace, managed_by = "terraform" }
    }
  } }
}
"""
_SERVICES = """
variable "store" {}
variable "team" {}
variable "versions" {}
data "terraform_remote_state" "network" {
  backend   = "etcdv3"
  workspace = terraform.workspace
  config    = { endpoints = [var.store], prefix = "terraform-state/network/" }
}
output "services" {
  value = { for app, version in var.versions : app => {
    image    = "images.example.com/${var.team}/${app}:1.${version}.0"
    replicas = terraform.workspace == "prod" ? 6 : 2
    url      = "https://${app}.${var.team}.${terraform.workspace}.example.com"
    subnets  = values(data.terraform_remote_state.network.outputs.subnets[var.team])[*].id
    policy = jsonencode({ Version = "2012-10-17", Statement = [{
      Effect   = "Allow"
      Action   = ["s3:GetObject", "s3:PutObject"]
      Resource = "arn:aws:s3:::${var.team}-${terraform.workspace}/${app}/*"
    }] })
  } }
}
"""


@contextmanager
def terraform(directory: Path, store: Client) -> Iterator[None]:
    """Each team has a stack that reads the network's. CI plans and applies each release."""
    stages = ("dev", "staging", "prod")

    def call(stack: str, *arguments: str) -> None:
        _run(["terraform", *arguments], directory / stack, CHECKPOINT_DISABLE="1")

    def create(stack: str, source: str) -> None:
        backend = {"endpoints": [store.url], "prefix": f"terraform-state/{stack}/", "lock": True}
        settings = {"terraform": {"backend": {"etcdv3": backend}}}
        (directory / stack).mkdir()
        (directory / stack / "backend.tf.json").write_text(json.dumps(settings))
        (directory / stack / "main.tf").write_text(source)
        call(stack, "init")
        for stage in stages:
            call(stack, "workspace", "new", stage)

    def release(stack: str, **variables: object) -> None:
        (directory / stack / "terraform.tfvars.json").write_text(json.dumps(variables))
        for stage in stages:
            call(stack, "workspace", "select", stage)
            call(stack, "plan")
            call(stack, "apply", "-auto-approve")

    create("network", _NETWORK)
    release("network", teams=TEAMS)
    versions = {team: dict.fromkeys(APPS, 0) for team in TEAMS}
    for team in TEAMS:
        create(team, _SERVICES)
    choices = random.Random(0)
    for team in [*TEAMS, *choices.choices(TEAMS, k=72)]:
        versions[team][choices.choice(APPS)] += 1
        release(team, store=store.url, team=team, versions=versions[team])
    yield


@contextmanager
def minio(directory: Path, store: Client) -> Iterator[None]:
    """Teams get buckets, users and access keys. Each CI job gets temporary credentials."""
    boto3 = importlib.import_module("boto3")  # The fast tests import this module without it.
    address, password = f"127.0.0.1:{free_port()}", digest("root")[:24]
    settings = {"ROOT_USER": "root", "ROOT_PASSWORD": password, "BROWSER": "off", "UPDATE": "off"}
    environment = {f"MINIO_{name}": value for name, value in settings.items()}
    command = ["minio", "server", f"--address={address}", "--certs-dir=certs", "data"]
    server = Client(f"http://{address}", WAIT_SECONDS)

    def mc(line: str) -> None:
        alias = f"http://root:{password}@{address}"
        _run(["mc", "--config-dir=mc", *line.split()], directory, MC_HOST_s3=alias)

    def is_ready() -> bool:
        return server.send("GET", "/minio/health/cluster")[0] == HTTPStatus.OK

    def run_job(team: str, number: int) -> None:
        role = {"RoleArn": "arn:minio:iam:::role/ci", "RoleSessionName": f"job-{number}"}
        keys = sts[team].assume_role(**role, DurationSeconds=3600)["Credentials"]
        s3 = boto3.client(
            "s3",
            endpoint_url=server.url,
            aws_access_key_id=keys["AccessKeyId"],
            aws_secret_access_key=keys["SecretAccessKey"],
            aws_session_token=keys["SessionToken"],
        )
        with closing(s3):
            s3.put_object(Bucket=team, Key=f"builds/{number}.log", Body=b"passed\n")

    sts = {
        team: boto3.client(
            "sts",
            "us-east-1",
            endpoint_url=server.url,
            aws_access_key_id=f"{team}-ci",
            aws_secret_access_key=digest(f"{team}-ci")[:24],
        )
        for team in TEAMS
    }
    with serving(command, directory, MINIO_ETCD_ENDPOINTS=store.url, **environment):
        with closing(server):
            wait_until("MinIO is ready", is_ready, WAIT_SECONDS)
        for team in TEAMS:
            rule = {"Effect": "Allow", "Action": ["s3:*"], "Resource": [f"arn:aws:s3:::{team}/*"]}
            policy = {"Version": "2012-10-17", "Statement": [rule]}
            (directory / "policy.json").write_text(json.dumps(policy))
            mc(f"mb s3/{team}")
            mc(f"admin policy create s3 {team} policy.json")
            users = [f"{team}-ci", *(f"{team}-dev{number}" for number in range(9))]
            for user in users:
                mc(f"admin user add s3 {user} {digest(user)[:24]}")
            mc(f"admin group add s3 {team} {' '.join(users)}")
            mc(f"admin policy attach s3 {team} --group={team}")
            for app in APPS:
                mc(f"admin user svcacct add s3 {team}-ci --access-key={team}-{app}")
        for number, team in enumerate(random.Random(0).choices(TEAMS, k=800)):
            run_job(team, number)
        for team in TEAMS:
            for app in APPS:
                mc(f"admin user svcacct edit s3 {team}-{app} --secret-key={digest(team, app)[:32]}")
            mc(f"admin user disable s3 {team}-dev7")
            mc(f"admin user remove s3 {team}-dev8")
        yield


@contextmanager
def vineyard(directory: Path, store: Client) -> Iterator[None]:
    """One node publishes batches of tensors, and another reads their metadata. Fifty are kept."""
    library, numpy = importlib.import_module("vineyard"), importlib.import_module("numpy")
    program = Path(importlib.import_module("vineyard.bdist").__path__[0], "vineyardd")
    # The RPC server would listen on all interfaces.
    options = ["--meta=etcd", f"--etcd_endpoint={store.url}", "--rpc=false", "--size=256M"]
    with ExitStack() as stack:
        clients = []
        for node in (directory / "node-1", directory / "node-2"):
            node.mkdir()
            socket = node / "vineyard.sock"
            stack.enter_context(serving([str(program), f"--socket={socket}", *options], node))
            wait_until("vineyardd is listening", socket.exists, WAIT_SECONDS)
            clients.append(stack.enter_context(closing(library.connect(str(socket)))))
        producer, consumer = clients
        kept = deque[tuple[str, object]]()
        for number in range(600):
            name = f"training/batch-{number}"
            batch = numpy.random.rand(256, 32), numpy.random.randint(10, size=256)
            kept.append((name, producer.put(batch, persist=True, name=name)))
            consumer.get_meta(consumer.get_name(name, wait=True), sync_remote=True)
            if len(kept) > 50:
                name, oldest = kept.popleft()
                producer.drop_name(name)
                producer.delete(oldest)
        yield


HEALTHY_HELD_OUT = [
    Story(
        "healthy-terraform",
        while_running(terraform),
        "Terraform applied 80 releases of eight stacks to three workspaces each; never compacted.",
        culprits=0,
    ),
    Story(
        "healthy-minio",
        while_running(minio),
        "MinIO has 72 users, 40 access keys and the credentials of 800 CI jobs; never compacted.",
        culprits=0,
    ),
    Story(
        "healthy-vineyard",
        while_running(vineyard),
        "Two Vineyard nodes shared 600 batches of tensors and keep the last 50; never compacted.",
        culprits=0,
    ),
]

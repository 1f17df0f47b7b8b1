"""What tenant_walk.py expects of each command. A new command needs a row in ROWS, or a reason in EXEMPT."""
import dataclasses
from typing import Any

POD, SECRET = "/registry/pods/shop/a", "/registry/secrets/shop/a"
# The tenant's keys when {old} was saved, which was before any split, and when a command begins.
OLD = {POD: "old-pod", SECRET: "old-secret"}
CURRENT = {POD: "current-pod", SECRET: "current-secret"}

# The ways to a tenant.
FLEET, CELL, PROXY = "--fleet", "--cell c1", "--endpoints {proxy}"
DATA = tuple(f"--tenant {{name}} {way}" for way in (FLEET, CELL, PROXY))
DIRECTORY = ("",)


@dataclasses.dataclass(frozen=True)
class Row:
    """A command line, and what holds if it succeeds. Everything else about the tenant has to stay as it was."""
    line: str
    ways: tuple[str, ...] = (FLEET, CELL)
    stdin: str = ""
    # Whether the cells are backed up into {backups} first.
    needs_backups: bool = False
    # The keys afterwards, and the changes of access in the home and in every part.
    keys: dict[str, str] | None = None
    access: dict[str, Any] = dataclasses.field(default_factory=dict)
    deletes: bool = False
    # Whether the tenant {copy} has all keys, possibly after the command `then`.
    copies: bool = False
    then: str = ""
    # A cluster that has none of the tenant afterwards, and the one that has the Pods.
    leaves: str = ""
    pods_in: str = ""
    prints: tuple[str, ...] = ()
    # Whether it runs until it is stopped, and so succeeds by printing or copying everything.
    is_endless: bool = False
    # Whether its outcome is stored for the whole tenant, which no split tenant can do.
    needs_one_store: bool = False
    # Whether it addresses the record in one cluster, even if that is only what a move has left there.
    manages: bool = False
    # Whether a plain tenant refuses it, too.
    is_for_other_states: bool = False


ALL = "/registry/ --prefix"
LOAD_FILE = "tenant restore {copy} {out} --endpoints {outside}"
RESTORE = "backup restore --tenant {name}"
BACKUPS = ("--fleet --from {backups}/{{cell}}", "--cell c1 --from {backups}/c1")

ROWS = [
    Row(f"get {ALL}", DATA, prints=tuple(CURRENT.values())),
    Row(f"get {POD}", DATA, prints=(CURRENT[POD],)),
    Row(f"watch {ALL} --rev {{revision}}", DATA, prints=tuple(CURRENT.values()), is_endless=True),
    Row(f"history {POD}", DATA, prints=(CURRENT[POD],)),
    Row(f"put {POD} new", DATA, keys={**CURRENT, POD: "new"}),
    Row(f"del {ALL}", DATA, keys={}),
    Row("txn", DATA, stdin=f"\ndel {POD}\ndel {SECRET}\n\n\n", keys={}),
    Row(f"undo {ALL} --since-revision {{revision}} --apply", DATA, keys=OLD),
    Row("lease revoke 1", DATA, needs_one_store=True),
    Row("user add alice --no-password", DATA, needs_one_store=True),
    Row("role add reader", DATA, needs_one_store=True),
    Row(f"bookmark create reader {ALL}", DATA, needs_one_store=True),
    Row("snapshot save {out}", DATA, copies=True, then=LOAD_FILE),
    Row("etcdctl snapshot save {out}", DATA, copies=True, then=LOAD_FILE),
    Row("backup run --once --to {out}", DATA, copies=True, then="backup restore --from {out} --into-tenant {copy} --endpoints {outside}"),
    Row(f"{RESTORE} --to-snapshot {{out}}", BACKUPS, needs_backups=True, copies=True, then=LOAD_FILE),
    Row(f"{RESTORE} --into-tenant {{copy}}", BACKUPS, needs_backups=True, copies=True),
    Row(f"{RESTORE} --into-tenant {{name}} --replace", BACKUPS, needs_backups=True, keys=CURRENT, manages=True),
    Row("mirror /registry/ --to {outside} --to-tenant {copy}", DATA, copies=True, is_endless=True),
    Row("migrate --to {outside} --to-tenant {copy} --snapshot {out} --switch", DATA[:2], deletes=True, copies=True),
    Row("tenant create {name}", is_for_other_states=True),
    Row("tenant show {name}"),
    Row("tenant apply -f - --prune", stdin="tenants: {{{name}: {{open: true, client_names: [{name}]}}}}"),
    Row("tenant apply -f - --prune", stdin="tenants: {{{copy}: }}", deletes=True, manages=True),
    Row("tenant apply -f - --prune", ("--cell c2",), stdin="tenants: {{{copy}: }}"),
    Row("tenant apply -f -", stdin="tenants: {{{name}: {{open: true}}}}", access={"client_names": None}, manages=True),
    Row("tenant apply -f -", stdin="tenants: {{{name}: , z: {{client_names: [root]}}}}", is_for_other_states=True),
    Row("tenant update {name} --remove-client-name {name}", access={"client_names": None}, manages=True),
    Row("tenant update {name}.pods --open=false", (FLEET, "--cell c2"), is_for_other_states=True),
    Row("tenant suspend {name}", access={"suspended": True}, manages=True),
    Row("tenant resume {name}", access={"suspended": None}, manages=True),
    Row("tenant rename {name} {copy}", deletes=True, copies=True, manages=True),
    Row("tenant delete {name}", deletes=True, manages=True),
    Row("tenant delete {name}.pods", (FLEET, "--cell c2"), is_for_other_states=True),
    Row("tenant branch {name} {copy}", copies=True),
    Row("tenant save {name} {out}", copies=True, then=LOAD_FILE),
    Row("tenant restore {name} {old} --replace", keys=OLD, manages=True),
    Row("tenant move {name} --to {outside} --switch", leaves="c1", pods_in="outside"),
    Row("fleet move {name} --to c2", DIRECTORY, leaves="c1", pods_in="c2"),
    Row("fleet split {name} pods --to c2", DIRECTORY, pods_in="c2"),
    Row("fleet drain c1", DIRECTORY, leaves="c1"),
    Row("fleet balance", DIRECTORY),
    Row("fleet settle {name}", DIRECTORY),
    Row("fleet add-cell c1", DIRECTORY),
    Row("fleet remove-cell c1", DIRECTORY, leaves="c1", is_for_other_states=True),
]

# `daymark etcdctl X` and `daymark etcdutl X` count as X.
EXEMPT = {
    "needs no cluster": "demo, check, completion, man, version, options, snapshot status, snapshot restore, snapshot salvage, "
                        "go-back, hashkv, backup list, backup verify",
    "concerns members or cells": "status, health, top, restart, proxy, bench *, defrag, move-leader, member *, endpoint *, downgrade *, "
                                 "tenant list, tenant defaults, fleet status, fleet undrain",
    "concerns the revisions or the quota of one store": "compact, compaction, alarm list, alarm disarm",
    "is served by the home": "lease grant, lease list, lease timetolive, auth status",
    "is refused by the same rule as `lease revoke`": "lease keep-alive, lock, elect",
    "needs a user, a role or a bookmark, whose creation has a row":
        "auth enable, auth disable, user delete, user get, user list, user passwd, user grant-role, user revoke-role, role delete, "
        "role get, role list, role grant-permission, role revoke-permission, bookmark watch, bookmark advance, bookmark list, "
        "bookmark recover, bookmark delete",
    "overrides the fence on purpose, after a loss": "tenant adopt",
}

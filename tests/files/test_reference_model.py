"""Generated steps that mix SQLite with file calls on the same names, on two nodes and in a plain directory.

database-is-a-file: while no connection is open, each call has the result that it has in the plain directory. While one is
open, a call has that result, or is refused and changes nothing. Reading changes nothing.

These differences are intended, and the comparison allows them:

- The daemon may switch a database that SQLite has written to WAL mode. Such a file is compared by its SQL content.
- The -wal and -shm of a database in use belong to the daemon. They are not compared while a connection is open, and may
  stay for a moment after it.
- SQLite's first lock absorbs a -wal or -journal, also where SQLite alone would have left it there.
- The -pos of a database can be opened although it is not listed.
- A file with bytes after its last page stays an ordinary file, and only one node can use it.
"""

import os
import random
import re
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial

import pytest
from file_calls import KEEP_SIZE, PUNCH_HOLE

from harness.guards import running
from harness.processes import TIMEOUT_FACTOR, wait_until
from harness.tiers import slow

DATABASES = ["a", "b", "c"]
COMPANIONS = ["-wal", "-shm", "-journal"]
ROOT, USERS = 0, [1001, 1002]
SELECT = "SELECT count(*), sum(length(x)) FROM t"
# The times that steps set are before this one, and those of the clock are after it.
SET_TIMES_END = 1_500_000_000 * 10**9
# The calls that leave the content of a file and its name alone.
ATTRIBUTE_CALLS = {"chmod", "chown", "utime"}


@dataclass
class Step:
    """A function of file_calls.py, with the names that it acts on and its other arguments."""

    node: int
    user: int
    call: str
    names: list
    arguments: tuple = ()

    def __str__(self):
        arguments = ", ".join(map(repr, [*self.names, *self.arguments]))
        return f"calls.as_user({self.user}, calls.{self.call}, {arguments})"

    @property
    def writes_sql(self):
        return any(str(argument).startswith("INSERT") for argument in self.arguments)


def database_of(name):
    """A -pos is an ordinary file, and so belongs to no database."""
    return name if name.endswith("-pos") else name.partition("-")[0]


def companions_of(database):
    return [database + suffix for suffix in COMPANIONS]


def may_write(user, file):
    if user == ROOT:
        return True
    owner, group = file["owner"]
    return bool(file["mode"] & (0o200 if user == owner else 0o020 if user == group else 0o002))


def generated_steps(chance, model):
    """Returns the next few steps. They depend only on the seed and on the state of the model."""
    node, database = chance.randrange(2) * (not model.is_guarded), chance.choice(DATABASES)
    owner = model.files.get(database, {"owner": [ROOT]})["owner"][0]
    user = chance.choice([ROOT, owner, owner, *USERS])

    def step(call, names, *arguments, user=user):
        return Step(node, user, call, names, arguments)

    def name(database=database, chance_to_exist=0.9):
        """Most calls are made on files that exist."""
        names = [database] * 3 + [*companions_of(database), f"{database}-pos"]
        existing = [one for one in names if one in model.files] or sorted(model.files)
        return chance.choice(existing if existing and chance.random() < chance_to_exist else names)

    def put(*pairs, user=user):
        call = chance.choice(["put_as_cp", "put_as_node", "put_as_tar"])
        steps = []
        for target, sample in chance.sample(pairs, len(pairs)):
            steps += [step("unlink", [target], user=user)] if call == "put_as_tar" else []
            steps.append(step(call, [target], sample, user=user))
        return steps

    def sql(call, writes):
        if not writes:
            return [step(call, [database], chance.choice(["ro", "rwc"]), SELECT)]
        modes = chance.choice([[], ["PRAGMA journal_mode = wal"], ["PRAGMA journal_mode = delete"]])
        insert = f"INSERT INTO t VALUES (printf('%.{chance.randrange(1, 3000)}c', 'y'))"
        statements = [*modes, "CREATE TABLE IF NOT EXISTS t(x)", insert, SELECT]
        return [step(call, [database], "rwc", *statements)]

    # A database that SQLite has written has another header on the mount, so an edit takes all of the header or none.
    size, offset = chance.choice([0, 0, 4096, 100_000]), chance.choice([0, 100_000])
    allocation = chance.choice([(0, 0, 100_000), (KEEP_SIZE | PUNCH_HOLE, 4096, 4096)])
    flags = chance.choice([os.O_TRUNC, os.O_CREAT | os.O_TRUNC, os.O_CREAT | os.O_EXCL, os.O_CREAT])
    two = [name(), name(chance.choice(DATABASES), 0.5)]
    killed = [(database + suffix, f"killed{suffix}") for suffix in ["", "-wal", "-shm"]]
    hot = [(database + suffix, f"hot{suffix}") for suffix in ["", "-journal"]]
    unsound = chance.choice(["text", "empty", "damaged", "cut", "unused-page"])
    neighbour = (database + chance.choice([*COMPANIONS, "-pos"]), "text")
    choices = [
        (4, sql("sql", writes=True)),
        (6 if database in model.files else 1, sql("sql", writes=False)),
        (3, sql("connect", writes=chance.random() < 0.5)),
        (3, put((database, chance.choice(["rollback", "wal"])))),
        (2, put(*killed[: chance.choice([2, 3])])),
        (1, put(*hot)),
        (1, put((database, unsound))),
        (1, put(neighbour)),
        (2, put(neighbour, user=chance.choice(USERS)) + sql("sql", writes=chance.random() < 0.5)),
        (1, [step("open_and_close", [name(chance_to_exist=0.5)], flags)]),
        (1, [step("ftruncate", [name()], size)]),
        (1, [step("truncate", [name()], size)]),
        (1, [step("pwrite", [name()], offset)]),
        (1, [step("fallocate", [name()], *allocation)]),
        (1, [step("copy", two)]),
        (2, [step("rename", two)]),
        (1, [step("exchange", two)]),
        (2, [step("unlink", [name()])]),
        (2, [step("chmod", [name()], chance.choice([0o666, 0o644, 0o600, 0o444]))]),
        (1, [step("chown", [name()], *chance.choices([ROOT, *USERS], k=2))]),
        (2, [step("utime", [name()], chance.randrange(SET_TIMES_END))]),
    ]
    for held, opening in model.open.items():
        choices.append((4, [Step(opening.node, opening.user, "disconnect", [held])]))
    weights, candidates = zip(*choices, strict=True)
    return chance.choices(candidates, weights)[0]


class Place:
    """The programs in one directory. Connections that stay open have their own, because the close of any descriptor of a
    file ends all locks that its process has on it."""

    def __init__(self, start, samples):
        self.start, self.samples = start, samples
        self.caller, self.holder = self.new_program(), self.new_program()

    def new_program(self):
        program = self.start()
        program(f"calls.load_samples('{self.samples}'); calls.confine()")
        return program

    def kill_holder(self):
        self.holder.kill()
        self.holder = self.new_program()

    def take(self, step):
        program = self.holder if step.call in ("connect", "disconnect") else self.caller
        return program.answer(str(step))


def is_padded(file):
    """Only the file calls make a file this long."""
    size = re.match(r"(\d+) bytes", str(file["content"]))
    return size is not None and int(size[1]) >= 100_000


class Model:
    """Takes each step on the mount and in the plain directory, and compares the two."""

    # The mount shows the result of a step within so many seconds.
    DEADLINE = 15

    def __init__(self, plain, mounts, settle, is_sticky, is_guarded):
        self.plain, self.mounts, self.settle, self.is_sticky = plain, mounts, settle, is_sticky
        # In the directory of an application, the first node takes all steps.
        self.is_guarded, self.history = is_guarded, []
        # What the plain directory had after the last step, and what the mount had.
        self.files, self.mounted = {}, {}
        # The steps that opened the connections that are still open, by the name of their database.
        self.open = {}
        # Those of these databases whose connection can only read.
        self.readers = set()
        # Those that had bytes after their last page when they were opened.
        self.padded = set()
        # The names whose content SQLite has written, and those that it has opened.
        self.written, self.used = set(), set()
        for place in (plain, mounts[0]):
            place.caller(f"os.chmod('.', {0o1777 if is_sticky else 0o777})")
        settle()

    def check(self, holds, fault):
        assert holds, "\n".join([fault, "after these steps:", *self.history])

    def on_mount(self, step):
        answer = self.mounts[step.node].take(step)
        self.history.append(f"  node {step.node}: {step} -> {answer}")
        self.settle()
        return answer

    def on_both(self, step):
        answer, expected = self.on_mount(step), self.plain.take(step)
        self.check(answer == expected, f"{step} gave {answer}, and {expected} in a plain directory")
        return answer

    def take(self, step):
        if not self.is_defined(step):
            return
        if step.call == "disconnect":
            self.disconnect(step)
        elif step.call in ("sql", "connect"):
            self.use_sqlite(step)
        elif held := sorted(self.open.keys() & map(database_of, step.names)):
            self.call_beside_connections(step, held)
        elif "errno" not in self.on_both(step):
            self.follow_content(step)
        self.compare()

    def is_defined(self, step):
        """Leaves out the steps for which the plain directory is no reference."""
        first = step.names[0]
        if step.call == "connect":
            return first not in self.open and not self.files.keys() & companions_of(first)
        if step.call == "copy" and database_of(first) in self.open:
            return False
        positions = {f"{name}-pos" for name in self.used & self.files.keys()} - self.files.keys()
        return not positions & set(step.names)

    # File calls

    def follow_content(self, step):
        """Notes where the content that SQLite has written or opened is after a call that succeeded."""
        first, last = step.names[0], step.names[-1]
        for names in (self.written, self.used):
            had_first, had_last = first in names, last in names
            if step.call in ("rename", "exchange") and first != last:
                names -= {first, last}
                names |= {last} if had_first else set()
                names |= {first} if had_last and step.call == "exchange" else set()
            elif step.call == "unlink":
                names.discard(first)
        if step.call == "copy" and first in self.written:
            self.written.add(last)
        elif step.call == "copy" or step.call.startswith("put"):
            self.written.discard(last)

    def call_beside_connections(self, step, held):
        if "errno" in self.on_mount(step):
            # The comparison with the plain directory, where the call is not made, shows that nothing has changed.
            for database in held:
                node = self.node_to_use(database, step.node)
                self.on_both(Step(node, ROOT, "sql", [database], ("ro", SELECT)))
            return
        expected = self.plain.take(step)
        is_on_companion = any(name in companions_of(one) for one in held for name in step.names)
        if not is_on_companion:
            self.check("errno" not in expected, f"{step} gave {expected} in a plain directory")
            self.check(expected["value"] is not False, f"{step} did not write")
            if step.call in ATTRIBUTE_CALLS:
                return
            self.compare(unread=step.names)
        # SQLite does not say what becomes of a database whose files are changed beneath a connection. Even its close
        # may end with SIGBUS.
        nodes = {self.open.pop(database).node for database in held}
        self.readers -= set(held)
        self.disconnect_all()
        for place in [self.plain, *(self.mounts[node] for node in nodes)]:
            place.kill_holder()
        self.history.append(f"  the programs that have {held} open are killed")
        self.start_anew(step.node, *sorted(set(map(database_of, step.names))))

    def start_anew(self, node, *databases):
        names = [name for one in databases for name in [one, *companions_of(one)]]
        self.on_both(Step(node, ROOT, "remove", names))
        self.written -= set(names)
        self.used -= set(names)

    # SQLite

    def only_reads(self, step):
        file = self.files.get(step.names[0])
        return step.arguments[0] == "ro" or file is not None and not may_write(step.user, file)

    def node_to_use(self, database, wanted):
        """Returns the node for another connection to a database that is open."""
        return self.open[database].node if database in self.padded else wanted

    def use_sqlite(self, step):
        (database,) = step.names
        self.used.add(database)
        if database in self.open or self.only_reads(step):
            # How a change of the journal mode fails depends on the mode that the database has.
            others = [one for one in step.arguments if "journal_mode" not in one]
            step = replace(step, arguments=tuple(others))
        if database in self.open:
            # So does the answer to a user who may not write the -shm.
            step = replace(step, user=ROOT, node=self.node_to_use(database, step.node))
        elif self.files.keys() & companions_of(database):
            return self.use_sqlite_beside_companions(step)
        file = self.files.get(database)
        answer = self.on_both(step)["value"]
        if step.writes_sql and not self.only_reads(step):
            self.has_changed(database)
        if step.call == "connect":
            self.open[database] = step
            self.padded |= {database} if file is not None and is_padded(file) else set()
            self.readers |= {database} if self.only_reads(step) else set()
            if isinstance(answer, str):
                self.disconnect(Step(step.node, step.user, "disconnect", step.names))
        elif database not in self.open and file is not None and self.only_reads(step):
            # Such a connection leaves an empty WAL and its index, and the daemon need not.
            self.on_both(Step(step.node, ROOT, "remove", [f"{database}-wal", f"{database}-shm"]))
        if not step.writes_sql and file is not None:
            before = self.mounted[database]["mtime"]
            self.compare()
            self.check(self.mounted[database]["mtime"] == before, f"{step} changed the mtime")

    def use_sqlite_beside_companions(self, step):
        (database,) = step.names
        family = [name for name in [database, *companions_of(database)] if name in self.files]
        strangers = [
            name for name in family if step.user not in (ROOT, self.files[name]["owner"][0])
        ]
        read_only = [name for name in family if not may_write(step.user, self.files[name])]
        if strangers or read_only or step.arguments[0] == "ro":
            # What a connection can do without the right to recover the database depends on the journal mode.
            agree = self.on_mount(step) == self.plain.take(step)
        else:
            agree = bool(self.on_both(step))
        self.has_changed(database)
        left = self.plain.caller("os.listdir()")
        for name in set(left) & set(strangers) & set(read_only) - {database}:
            if self.is_sticky:
                self.check_untouched(step, name)
        if not agree:
            self.start_anew(step.node, database)
        elif self.only_reads(step) or set(left) & set(companions_of(database)):
            self.recover(step.node, database)

    def check_untouched(self, step, name):
        """The user of the step may neither write nor remove this file."""
        for mount in self.mounts:
            found = mount.caller.answer(f"calls.survey({sorted(self.written)}).get('{name}')")
            self.check(found == {"value": self.mounted[name]}, f"{step} made {found} of {name}")

    def disconnect(self, step):
        (database,) = step.names
        del self.open[database]
        self.padded.discard(database)
        self.on_both(step)
        if database in self.readers:
            # It leaves the WAL, with what others have written meanwhile.
            self.readers.remove(database)
            self.recover(step.node, database)
        if database in self.written:
            # In a plain directory the last close writes the file, and on the mount the commit has done so.
            self.has_changed(database)

    def disconnect_all(self):
        for database, opening in list(self.open.items()):
            self.disconnect(Step(opening.node, opening.user, "disconnect", [database]))

    def recover(self, node, database):
        """Does in both directories what SQLite has left undone, and the daemon may have done already."""
        if database in self.files and is_padded(self.files[database]):
            self.written.add(database)
        self.on_both(Step(node, ROOT, "sql", [database], ("rw", SELECT)))
        self.on_both(Step(node, ROOT, "remove", companions_of(database)))

    def has_changed(self, database):
        """From now on the plain directory tells neither the bytes of this file nor its mtime."""
        self.written.add(database)
        self.plain.caller.answer(f"os.utime('{database}')")

    # The comparison

    def compare(self, unread=()):
        left_out = [database + suffix for database in self.open for suffix in ("-wal", "-shm")]
        unread = [*unread, *(self.open.keys() & self.written)]
        survey = f"calls.survey({sorted(self.written)}, {unread}, {left_out})"
        self.files = self.plain.caller(survey)
        faults = []

        def agrees():
            answers = [mount.caller.answer(survey) for mount in self.mounts]
            faults[:] = self.differences(answers)
            self.mounted = answers[0].get("value")
            return not faults

        wait_until(agrees, self.DEADLINE * TIMEOUT_FACTOR, pause=0.03)
        self.check(not faults, "\n".join(faults))

    def differences(self, answers):
        if any("errno" in answer for answer in answers):
            yield f"the directory cannot be read: {answers}"
            return
        nodes = [answer["value"] for answer in answers]
        for name in sorted(set(self.files).union(*nodes)):
            expected, found = self.files.get(name), [files.get(name) for files in nodes]
            if expected is None or None in found:
                there = [file is not None for file in found]
                yield f"{name} is on the nodes: {there}, in a plain directory: {expected is not None}"
                continue
            for key, value in expected.items():
                values = [file[key] for file in found]
                if key == "mtime" and value >= SET_TIMES_END:
                    if values[0] != values[1]:
                        yield f"the mtime of {name} differs between the nodes: {values}"
                elif values != [value, value]:
                    yield f"the {key} of {name} is {values} on the nodes, {value} in a plain directory"


@pytest.fixture
def model(cluster, program_on, program_in, settle, samples, tmp_path, seed, directory):
    nodes = [cluster.followers()[0], cluster.leader()]
    plain = Place(lambda: program_in(tmp_path), samples)
    mounts = [Place(partial(program_on, node), samples) for node in nodes]
    is_guarded = seed > 0 and seed % 3 == 0
    options = ["--write-behind"] * (seed % 2)
    with running(nodes[0], directory, *options) if is_guarded else nullcontext():
        yield Model(plain, mounts, settle, seed % 2 == 1, is_guarded)


def take_steps(model, seed, count):
    chance = random.Random(seed)
    for _ in range(count):
        for step in generated_steps(chance, model):
            model.take(step)
    model.disconnect_all()
    model.compare()


@pytest.mark.parametrize("seed", [slow(0), slow(1), 2, 3])
def test_sqlite_and_file_calls_behave_as_in_a_plain_directory(model, seed):
    """database-is-a-file: odd seeds run in a sticky directory, and every third one in that of an application."""
    take_steps(model, seed, 50)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 130))
def test_many_more_steps_behave_as_in_a_plain_directory(model, seed):
    """database-is-a-file: odd seeds run in a sticky directory, and every third one in that of an application."""
    take_steps(model, seed, 200)

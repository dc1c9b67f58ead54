# The life of one of Debian's services as it is packaged, for the scenarios in the directory `services`. It follows applications.py.
import re
from collections.abc import Callable

PASSWORD = "correct-horse"


def prepare(*commands: str) -> None:
    """Forms the cluster, and does on each machine what the service's manual asks of an administrator."""
    set_up(n1, n2)
    serve(n2)
    for node in machines:
        node.succeed(f"useradd --create-home ada; echo ada:{PASSWORD} | chpasswd")
        for command in commands:
            node.succeed(f"({command}) 2>&1", timeout=120)


def python(node, program: str, *arguments: object) -> str:
    """Runs a client, and returns what it prints."""
    words = ["python3", "-c", textwrap.dedent(program), *map(str, arguments)]
    return node.succeed(f"{shlex.join(words)} 2>&1", timeout=180).strip()


def until_listening(node, port: int) -> None:
    node.wait_until_succeeds(f"nc -z localhost {port}", timeout=120)


def make_song(node, path: str) -> None:
    program = """
    import sys, wave
    with wave.open(sys.argv[1], "w") as song:
        song.setparams((1, 2, 44100, 0, "NONE", ""))
        song.writeframes(bytes(88200))
    """
    python(node, program, path)


def up_to(number: int, pattern: str) -> list[str]:
    """What the jobs so far have made."""
    return [pattern.format(each) for each in range(1, number + 1)]


def advised_options(refusal: str) -> list[str]:
    """Where a refusal leaves the choice, the files are to be kept."""
    if asked := re.search(
        r"(?:can write to|keeps data in) (/.*?)(?:; for each|, which would)", refusal
    ):
        return [f"--replicate {path}" for path in asked[1].split(", ")]
    return re.findall(r"give (--local /\S+)", refusal)


def advice_of(command: str, unit: str) -> list[str]:
    """Runs a command. If it fails, the service has to be untouched, and the options that it advises are returned."""
    invocation = f"systemctl show --property InvocationID,ActiveState {unit}"
    before = n1.succeed(invocation)
    code, told = n1.execute(f"{command} 2>&1", timeout=300)
    n1.log(f"$ {command}\n{told}")
    if not code:
        return []
    t.assertEqual(n1.succeed(invocation), before, told)
    t.assertTrue(advised_options(told), told)
    return advised_options(told)


def live(unit: str, job: Callable) -> None:
    """`job` gets a machine and the job's number. It does that job, and checks that the results of all so far are there."""
    with subtest("it does a job"):
        job(n1, 1)

    with subtest("it is added, at once or with the advice of its refusals"):
        add = [f"litefs-py app add {unit} --unit {unit} --lease 10s --yes"]
        while options := advice_of(" ".join(add), unit):
            t.assertFalse(set(options) & set(add), "the advice has not helped")
            add += options
        t.assertEqual(until_running(n1, unit, standbys=1), n1)
        job(n1, 2)

    with subtest("it moves, at once or with the advice of its refusal"):
        move = f"litefs-py app move {unit} --to n2"
        if options := advice_of(move, unit):
            said(n1, " ".join([f"litefs-py app update {unit} --yes", *options]), timeout=300)
            until_running(n1, unit, standbys=1)
            said(n1, move, timeout=300)
        t.assertEqual(until_running(n1, unit, standbys=1), n2)
        job(n2, 3)

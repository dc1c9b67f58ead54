"""The node that `litefs-py init` has set up, while it is alone."""

from harness import PROGRAM, Machine, run, taken_down


def test_its_certificate_is_valid_for_90_days(tmp_path):
    certificate = Machine(tmp_path, "n1", PROGRAM).init().directory / "tls/node.crt"
    for days, expires in ((89, 0), (91, 1)):
        lasts = ["openssl", "x509", "-noout", "-checkend", days * 86400, "-in", certificate]
        assert run(*lasts, check=False).returncode == expires


def test_a_switchover_says_that_there_is_no_other_voter(tmp_path):
    with taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (node,):
        done = node.init().start().ask_cli("switchover", check=False)
        assert done.returncode and "there is no other voter" in done.stderr

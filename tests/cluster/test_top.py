"""`litefs-py top` on a real terminal, and without one."""

import os
import pty
import select
import signal
import subprocess
import termios

from harness import LOG_SCHEMA, die_with_parent, end_process, wait_for


def test_top_sorts_by_load_at_any_size_and_q_restores_the_terminal(cluster):
    for number in range(12):
        cluster.create(f"idle-{number}.db", "CREATE TABLE t(x)")
    cluster.create("顧客.db", *LOG_SCHEMA)
    main, terminal = pty.openpty()
    modes, said = termios.tcgetattr(terminal), bytearray()

    def last_page():
        while select.select([main], [], [], 0)[0]:
            said.extend(os.read(main, 65536))
        pages = said.decode(errors="replace").split("\x1b[H")[1:]
        whole = [page for page in pages if page.endswith("\x1b[J")] or [""]
        return whole[-1].replace("\x1b[K", "").replace("\x1b[J", "").split("\r\n")

    def shows(lines, columns):
        page = last_page()
        first = [below for line, below in zip(page, page[1:], strict=False) if "COMMITS/S" in line]
        fits = len(page) <= lines and max(map(len, page)) <= columns
        return fits and first and first[0].startswith("顧客.db")

    command = [cluster.program, "top", "--dir", cluster.directory]
    with cluster.writing("顧客.db", cluster.followers()[0]):
        process = subprocess.Popen(
            command, stdin=terminal, stdout=terminal, preexec_fn=die_with_parent
        )
        try:
            for size in ((50, 160), (16, 44)):
                termios.tcsetwinsize(terminal, size)
                process.send_signal(signal.SIGWINCH)
                wait_for(lambda size=size: shows(*size), 30, f"a page of {size}")
            os.write(main, b"q")
            wait_for(lambda: last_page() and process.poll() is not None, 30, "its end")
        finally:
            process.kill()
    last_page()
    assert end_process(process) == 0
    assert said.endswith(b"\x1b[?1049l") and termios.tcgetattr(terminal) == modes
    os.close(main)
    os.close(terminal)


def test_without_a_terminal_it_prints_one_page_with_the_writers_of_other_nodes(cluster, db):
    cluster.create("a.db", "CREATE TABLE t(x)")
    cluster.create(db, "CREATE TABLE t(x)")
    writer, asked = cluster.followers()
    with writer.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        page = cluster.command("top", "--config", asked.config).stdout
    first = page.partition("COMMITS/S")[2].splitlines()[1]
    assert first.startswith(db) and f"{writer.name}: python" in first and "\x1b" not in page, page

"""Hard links, extended attributes, and files that begin without a name."""

from harness.backups import TABLE

TMPFILE = "file = os.open('.', os.O_TMPFILE | os.O_RDWR, 0o640)"
LINK_TMPFILE = "os.link(f'/proc/self/fd/{file}', 'f', src_dir_fd=file, follow_symlinks=True)"


def test_the_names_of_a_hard_link_are_one_file_on_all_nodes(programs, settle):
    a, b, c = programs
    a("os.mkdir('d'); write('f', 'one'); os.link('f', 'd/g'); os.link('d/g', 'h')")
    settle()
    assert b("[os.stat(name).st_nlink for name in ('f', 'd/g', 'h')]") == [3, 3, 3]
    b("write('h', ' two', 'a'); os.chmod('d/g', 0o600); os.unlink('f')")
    settle()
    assert c("read('d/g'), os.stat('h').st_mode, os.stat('h').st_nlink") == ["one two", 0o100600, 2]
    # rename(2): two names of one file both stay.
    c("os.rename('h', 'd/g'); write('new', 'new'); os.rename('new', 'd/g')")
    settle()
    assert a("read('h'), read('d/g'), os.stat('h').st_nlink") == ["one two", "new", 1]
    assert a("sorted(os.listdir())") == ["d", "h"]


def test_links_that_are_refused(programs, directory):
    a = programs[0]
    a("write('f', 'x'); os.mkdir('d'); os.mkfifo('pipe')")
    a.node.sql(f"{directory}/app.db", TABLE)
    assert a.errno("os.link('f', 'd')") == "EEXIST"
    for name in ("d", "app.db", "pipe"):
        assert a.errno(f"os.link('{name}', 'link')") == "EPERM", name
    a.node.wait_for_log("cannot have hard links")


def test_extended_attributes_are_on_all_nodes(programs, settle):
    a, b, c = programs
    a("write('f', 'x'); os.mkdir('d')")
    a(r"for name in 'fd': os.setxattr(name, 'user.a', b'\0\xff'); os.setxattr(name, 'user.b', b'')")
    settle()
    assert b("sorted(os.listxattr('d')), os.getxattr('f', 'user.a').hex()") == [
        ["user.a", "user.b"],
        "00ff",
    ]
    b("os.removexattr('f', 'user.b'); write('f', 'new'); os.rename('f', 'g')")
    settle()
    assert c("os.listxattr('g')") == ["user.a"]
    for code, errno in [
        ("os.getxattr('g', 'user.b')", "ENODATA"),
        ("os.removexattr('g', 'user.b')", "ENODATA"),
        ("os.setxattr('g', 'user.b', b'', os.XATTR_REPLACE)", "ENODATA"),
        ("os.setxattr('g', 'user.a', b'', os.XATTR_CREATE)", "EEXIST"),
        ("os.setxattr('g', 'security.selinux', b'')", "ENOTSUP"),
        ("for n in range(3): os.setxattr('g', f'user.{n}', bytes(60_000))", "ENOSPC"),
    ]:
        assert c.errno(code) == errno, code
    assert c("os.unlink('g'); write('g', ''); os.listxattr('g')") == []


def test_cp_keeps_links_and_extended_attributes(programs, settle):
    a, b, _ = programs
    a("os.mkdir('d'); write('d/f', 'x'); os.link('d/f', 'd/g'); os.setxattr('d/f', 'user.a', b'b')")
    assert a.sh("cp -a d copy").stderr == ""
    settle()
    assert b("os.path.samefile('copy/f', 'copy/g') and not os.path.samefile('copy/f', 'd/f')")
    assert b("os.getxattr('copy/g', 'user.a') == b'b'")


def test_an_unnamed_file_appears_whole_when_it_is_linked(programs, settle):
    a, b, _ = programs
    a(f"{TMPFILE}; content = os.urandom(5 << 20); os.write(file, content); os.fsync(file)")
    settle()
    assert a("os.listdir(), os.fstat(file).st_nlink") == [[], 0] and b("os.listdir()") == []
    a(LINK_TMPFILE)
    settle()
    assert b("calls.digest(open('f', 'rb').read())") == a("calls.digest(content)")
    a("os.write(file, b'more'); os.close(file)")
    settle()
    assert b("os.stat('f')[:1], os.path.getsize('f')") == [[0o100640], (5 << 20) + 4]


def test_an_unnamed_file_leaves_nothing_when_it_is_closed(programs, settle, set_aside):
    a, b, _ = programs
    a(f"{TMPFILE}; os.write(file, b'text')")
    assert a("os.pread(file, 9, 0) == b'text'")
    a("os.close(file)")
    settle()
    assert b("os.listdir()") == [] and set_aside(b, "*") == []

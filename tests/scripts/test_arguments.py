"""Outside tests, no argument is a bare `true` or `false`, which does not say what it means. Pass an enum, or call another function.

Clippy's `fn_params_excessive_bools` cannot check that: it would also refuse a named flag, such as `args.json`.
"""

import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "src"
COMMENT_OR_TEXT = re.compile(r"""//[^\n]*|r(#+)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.S)
TOKEN = re.compile(
    r"(?P<callee>(?:\w+::)?\w+)?[(\[{]|[)\]}]|(?<=[(,])\s*(?P<flag>true|false)(?=\s*[,)])"
)
# Names that functions of ours share with those of libraries, such as `OpenOptions::write(true)`.
OF_LIBRARIES = re.compile(
    r"read|write|create|append|store|set|(AtomicBool|Mutex|Sender|Cell|LinearizerOption|VoteResponse)::new"
)


def code_of(text):
    return COMMENT_OR_TEXT.sub(lambda found: "_" + "\n" * found[0].count("\n"), text)


def takes_flag(code):
    """The functions and closures that have a parameter of the type `bool`."""
    signatures = re.findall(r"\bfn (\w+)([^{;]*)", code)
    return {name for name, rest in signatures if re.search(r": bool\s*[,)]", rest)} | set(
        re.findall(r"(\w+): impl Fn\w*\([^)]*\bbool\b", code)
    )


def bare_flags(code, functions):
    """Yields the line and the function of each such argument."""
    callees = []
    for token in TOKEN.finditer(code):
        if token["flag"]:
            callee = callees[-1] or ""
            if callee.rpartition("::")[2] in functions and not OF_LIBRARIES.fullmatch(callee):
                yield code.count("\n", 0, token.end()) + 1, callee
        elif token[0][-1] in "([{":
            callees.append(token["callee"] if token[0][-1] == "(" else None)
        else:
            callees.pop()


def test_no_function_of_ours_gets_a_bare_flag():
    found = []
    paths = [path for path in SOURCE.rglob("*.rs") if "test" not in str(path.relative_to(SOURCE))]
    sources = {path: code_of(path.read_text()).partition("\nmod tests {")[0] for path in paths}
    functions = set().union(*map(takes_flag, sources.values()))
    for path, code in sources.items():
        found += [f"{path}:{line}: {name}" for line, name in bare_flags(code, functions)]
    assert not found, "\n" + "\n".join(sorted(found))


def test_only_a_literal_argument_counts():
    code = code_of("""
        fn stop(name: &str, is_final: bool) {}
        stop("a)", true); // stop("b", true)
        stop(name(), is_final); stop("c", Some(true).is_some()); Ok(false);
        self.stop(
            name([true]),
            false,
        );
    """)
    assert list(bare_flags(code, takes_flag(code))) == [(3, "stop"), (7, "stop")]

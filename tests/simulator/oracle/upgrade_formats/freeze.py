#!/usr/bin/env python3
"""Prints vN.txt for cluster version N: the serialized names in the sources of a commit. Usage: freeze.py COMMIT"""

import re
import subprocess
import sys
import textwrap

CRATES = ["ring/src", "gossip/src", "client/wire/src", *(f"node/{name}/src" for name in ("model", "runtime", "dynamo", "core"))]
# Reports for operators, in which the previous release skips unknown fields without harm.
REPORTS = {"NodeStatus", "Version"}
TYPE = re.compile(r"((?:(?:string_enum|words)! \{\s*)?(?:#\[[^\]]*\]\s*)*)^( *)(?:pub\S* )?(struct|enum) (\w+)[^\n]*\{\n(.*?)^\2\}", re.M | re.S)
MEMBER = re.compile(r'((?:#\[[^\n]*\]\s*)*)^( +)(?:pub\S* )?(\w+)(?: = "([\w-]+)")?(?:[:,(]| \{| = \d)', re.M)

command = ["git", "grep", "-hv", r"^\s*//", sys.argv[1], "--", *(f":/{crate}/*.rs" for crate in CRATES)]
source = subprocess.run(command, check=True, capture_output=True, text=True).stdout
source = re.sub(r"#\[serde\(\n.*?\)\]", lambda attribute: " ".join(attribute[0].split()), source, flags=re.S)
types = {"Result": ["Ok", "Err"], "Duration": ["secs", "nanos"], "RangeInclusive": ["start", "end"]}
for attributes, indent, kind, name, body in TYPE.findall(source):
    if not re.search("Serialize|string_enum!|words!", attributes):
        continue
    words = types.setdefault(name, ["*"] if name in REPORTS else [])
    for own, depth, word, spelling in MEMBER.findall(body):
        if "snake_case" in attributes:
            word = re.sub(r"\B([A-Z])", r"_\1", word).lower()
        word = next(iter(re.findall(r'rename = "(\w+)"', own)), spelling or word)
        if len(depth) == len(indent) + 4:
            variant = word
            words.append(word)
        elif kind == "enum":
            words.append(f"{variant}.{word}")
print("# The fields and variants that the previous release knows, from freeze.py. Never add a word by hand.")
print("# If you rename a type, rename it here. A * permits new fields.")
for name, words in sorted(types.items()):
    for line in textwrap.wrap(" ".join(words), 105 - len(name)):
        print(f"{name}: {line}")

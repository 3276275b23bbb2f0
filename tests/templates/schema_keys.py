"""Checks that the examples of lib/compose cover every key of the Compose specification's schema.

Usage: schema_keys.py COMPOSE_SPEC_JSON KEYS_TXT
"""

import json
import sys
from pathlib import Path


def keys(schema, node, path):
    """Yields the path of each key below `node`. NAME is a name that the file chooses, and [] an item of a list."""
    if "$ref" in node:
        _, section, name = node["$ref"].split("/")
        yield from keys(schema, schema[section][name], path)
    for variant in node.get("oneOf", []) + node.get("anyOf", []) + node.get("allOf", []):
        yield from keys(schema, variant, path)
    if "items" in node:
        yield from keys(schema, node["items"], path + "[]")
    for pattern, child in node.get("patternProperties", {}).items():
        if pattern != "^x-":
            yield from keys(schema, child, path + ".NAME")
    for name, child in node.get("properties", {}).items():
        yield f"{path}.{name}"[1:]
        yield from keys(schema, child, f"{path}.{name}")


def main():
    schema, examples = (Path(path).read_text() for path in sys.argv[1:])
    schema = json.loads(schema)
    expected = dict.fromkeys(keys(schema, schema, ""))
    covered = {line.split()[0] for line in examples.splitlines() if line}
    missing = [key for key in expected if key not in covered]
    print(*missing, f"{len(expected) - len(missing)} of the schema's {len(expected)} keys have an example", sep="\n")
    sys.exit(bool(missing) or not expected)


if __name__ == "__main__":
    main()

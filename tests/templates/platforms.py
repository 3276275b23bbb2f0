"""Turns a template into the project that its platform passes to Compose. Nothing here is specific to Bulkhead."""

import re
import tomllib

import yaml

SECRET = "0123456789abcdef"
DOMAIN = "app.example.com"


def write(root, name, content):
    path = (root / name.lstrip("/")).resolve()
    if path.is_relative_to(root) and not path.is_dir():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)


def prepare_dokploy(source, root):
    """Copies the Compose file unchanged, and writes the variables and the files of template.toml."""
    write(root, "code/compose.yaml", source.read_text())
    # Some templates append to an empty inline array, or have unknown escapes. TOML forbids both.
    text = source.with_name("template.toml").read_text().replace("\nmounts = []", "")
    try:
        template = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        template = tomllib.loads(text.replace("\\", "\\\\"))
    config = template.get("config", {})

    def expand(value, variables):
        def replace(match):
            name = match[1]
            if name in variables:
                return expand(variables[name], {key: text for key, text in variables.items() if key != name})
            return {"domain": DOMAIN, "randomPort": str(next(ports))}.get(name, SECRET)

        return re.sub(r"\$\{([^}]*)\}", replace, str(value).lower() if isinstance(value, bool) else str(value))

    ports = iter(range(20000, 30000))
    entries = config.get("env", [])
    if isinstance(entries, dict):
        entries = [f"{name}={expand(value, template.get('variables', {}))}" for name, value in entries.items()]
    write(root, "code/.env", "".join(expand(entry, template.get("variables", {})) + "\n" for entry in entries))
    for mount in config.get("mounts", []):
        if isinstance(mount, dict) and mount.get("filePath"):
            write(root / "files", mount["filePath"], mount.get("content", ""))


def prepare_coolify(source, root):
    """Applies Coolify's extensions: generated variables, undeclared volumes, inline files and `exclude_from_hc`."""
    text = source.read_text()
    try:
        file = yaml.load(text, yaml.CSafeLoader)
    except yaml.YAMLError:
        write(root, "code/compose.yaml", text)
        return
    volumes = file["volumes"] = file.get("volumes") or {}
    for service in file["services"].values():
        service.pop("exclude_from_hc", None)
        for mount in service.get("volumes") or []:
            if isinstance(mount, str):
                name = mount.split(":")[0]
            else:
                name = mount.get("source", "")
                mount.pop("is_directory", None)
                mount.pop("isDirectory", None)
                if "content" in mount:
                    write(root / "code", name, mount.pop("content") or "")
            if re.fullmatch(r"\w[\w.-]*", name):
                volumes.setdefault(name, None)
    write(root, "code/compose.yaml", yaml.dump(file, Dumper=yaml.CSafeDumper, sort_keys=False))
    values = {"FQDN": DOMAIN, "URL": f"https://{DOMAIN}"}
    names = sorted(set(re.findall(r"\bSERVICE_\w+", text)))
    write(root, "code/.env", "".join(f"{name}={values.get(name.split('_')[1], SECRET)}\n" for name in names))

"""An imitation of the part of Hetzner Cloud's API that `hcloud` calls for the provider. It boots nothing."""

import itertools
import re
from datetime import datetime, timezone

from flask import Flask, request

ACTION = {"id": 1, "status": "success", "progress": 100}
LABEL_VALUE = re.compile(r"([a-zA-Z0-9]([\w.-]{0,61}[a-zA-Z0-9])?)?")
HOST_NAME = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?")


def error(status, code):
    return {"error": {"code": code, "message": code}}, status


class HetznerApi:
    """The project of the API token `test`. Every other token has an empty project."""

    def __init__(self):
        self.ids = itertools.count(100)
        self.is_lagging = False
        self.locked_deletions = 0
        self.objects = {
            "servers": [],
            "firewalls": [{"id": 1, "name": "web", "rules": []}],
            "networks": [{"id": 2, "name": "private", "ip_range": "10.0.0.0/16"}],
            "ssh_keys": [{"id": 3, "name": "admin"}],
            "images": [{"id": 4, "name": "debian-13", "type": "system", "status": "available", "architecture": "x86"}],
            "server_types": [{"id": 5 + index, "name": name, "architecture": "x86"} for index, name in enumerate(["cx23", "ccx63"])],
            "actions": [ACTION],
        }
        self.app = Flask(__name__)
        self.app.get("/<kind>")(self.list)
        self.app.post("/<kind>")(self.create)
        self.app.route("/<kind>/<int:number>", methods=["GET", "DELETE"])(self.get_or_delete)
        self.app.post("/servers/<int:number>/actions/<action>")(self.act)

    def visible(self, kind):
        return self.objects[kind] if request.headers["Authorization"] == "Bearer test" else []

    def list(self, kind):
        labels = {tuple(term.split("=")) for term in request.args.get("label_selector", "").split(",") if term}
        found = [
            item for item in self.visible(kind)
            if labels <= item.get("labels", {}).items() and request.args.get("name") in (None, item.get("name"))
        ]
        return {kind: [] if kind == "servers" and self.is_lagging else found}

    def create(self, kind):
        body = request.json
        labels = body.get("labels") or {}
        if not HOST_NAME.fullmatch(body.get("name", "unnamed")) or not all(map(LABEL_VALUE.fullmatch, labels.values())):
            return error(400, "invalid_input")
        if "name" in body and any(item["name"] == body["name"] for item in self.objects[kind]):
            return error(409, "uniqueness_error")
        item = {"id": next(self.ids), "name": body.get("name"), "labels": labels, "request": body}
        item["created"] = datetime.now(timezone.utc).isoformat(timespec="seconds")
        if kind == "servers":
            item["status"] = "running" if body.get("start_after_create", True) else "off"
            item["public_net"] = {"ipv4": {"ip": "127.0.0.1"}, "ipv6": {"ip": "2001:db8::/64"}}
            item["private_net"] = [{"network": network, "ip": f"10.0.0.{item['id']}"} for network in body.get("networks", [])]
        elif kind == "images":
            item.update(type="snapshot", status="available", architecture="x86")
        elif kind == "firewalls":
            item["rules"] = body.get("rules", [])
        self.objects[kind].append(item)
        return {kind[:-1]: item, "action": ACTION}, 201

    def get_or_delete(self, kind, number):
        for item in self.visible(kind):
            if item["id"] == number:
                if request.method == "DELETE":
                    if self.locked_deletions:
                        self.locked_deletions -= 1
                        return error(423, "locked")
                    self.objects[kind].remove(item)
                return {kind[:-1]: item, "action": ACTION}
        return error(404, "not_found")

    def act(self, number, action):
        if action == "create_image":
            return self.create("images")
        [server] = [server for server in self.visible("servers") if server["id"] == number]
        server["status"] = {"poweron": "running", "poweroff": "off", "enable_rescue": server["status"]}[action]
        return {"action": ACTION}, 201

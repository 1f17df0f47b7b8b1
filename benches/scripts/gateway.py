"""Calls the JSON gateway of a member, for the scripts that generate incidents and undos."""
import base64
import http.client
import json
from collections.abc import Mapping
from typing import Any

from members import Server


class Failed(Exception):
    """A call has failed, or has got no answer."""


def encoded(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


def decoded(field: str) -> str:
    return base64.b64decode(field).decode()


def prefix(text: str) -> dict[str, object]:
    """The fields of a request for the keys with this prefix."""
    return {"key": encoded(text), "range_end": encoded(text[:-1] + chr(ord(text[-1]) + 1))}


def call(member: Server, path: str, request: Mapping[str, object], tenant: str = "", timeout: float = 30,
         token: str = "") -> dict[str, Any]:
    headers = {name: value for name, value in [("daymark-tenant", tenant), ("authorization", token)] if value}
    connection = http.client.HTTPConnection("127.0.0.1", member.client, timeout=timeout)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
        response = connection.getresponse()
        answer = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Failed(repr(error)) from error
    finally:
        connection.close()
    if response.status != 200:
        raise Failed(answer.decode(errors="replace"))
    return json.loads(answer)

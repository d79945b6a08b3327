"""The bucket credentials of all three clouds, and an S3 bucket that ignores signatures."""

import re
import time
from email.utils import formatdate
from pathlib import Path
from typing import Any

from fake import Fake, Handler, Reply

VM_TOKEN, BUCKET_TOKEN = "token-of-the-vm", "token-of-the-bucket"


def utc_text(unix_time: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_time))


class Bucket(Fake):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.objects: dict[str, str] = {}

    def redirect(self, table: dict[str, Any]) -> dict[str, Any]:
        """A module's `bucket` table, with this server as every endpoint."""
        table = table | {"endpoint": self.url, "metadata_endpoint": self.url, "allow_http": True}
        return table if table["url"].startswith("az:") else table | {"iam_endpoint": self.url}

    def handle(self, request: Handler) -> Any:
        route, expiry = request.route, time.time() + 3600
        if route.startswith("/latest/"):
            keys = {"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": VM_TOKEN}
            return keys | {"Expiration": utc_text(expiry)} if route.endswith("/head") else "head"
        if request.form.get("Action") == "AssumeRole":
            assert request.headers["X-Amz-Security-Token"] == VM_TOKEN
            return f"""<AccessKeyId>id</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>
                <SessionToken>{BUCKET_TOKEN}</SessionToken>
                <Expiration>{utc_text(expiry)}</Expiration>"""
        if route.startswith("/metadata/"):
            assert request.query["resource"] == "https://storage.azure.com/"
            return {"access_token": BUCKET_TOKEN, "expires_on": str(int(expiry))}
        if route.startswith("/computeMetadata/"):
            return {"access_token": VM_TOKEN, "expires_in": 3600}
        if route.endswith(":generateAccessToken"):
            assert request.headers["Authorization"] == f"Bearer {VM_TOKEN}"
            return {"accessToken": BUCKET_TOKEN, "expireTime": utc_text(expiry)}
        name = "X-Amz-Security-Token"
        assert request.query.get(name, request.headers[name]) == BUCKET_TOKEN
        self.requests.append(route)
        return self.serve_s3(request, key="/".join(route.split("/")[2:]))

    def serve_s3(self, request: Handler, key: str) -> str:
        if request.command == "POST":
            keys = re.findall("<Key>(.*?)</Key>", request.body)
            self.objects = {name: data for name, data in self.objects.items() if name not in keys}
            entries = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in keys)
            return f"<DeleteResult>{entries}</DeleteResult>"
        if not key:
            entries = "".join(
                f"<Contents><Key>{name}</Key><LastModified>{utc_text(time.time())}</LastModified>"
                f"<Size>{len(data.encode(errors='surrogateescape'))}</Size></Contents>"
                for name, data in sorted(self.objects.items())
                if name.startswith(request.query.get("prefix", ""))
            )
            return f"<ListBucketResult>{entries}</ListBucketResult>"
        if request.command == "PUT":
            self.objects[key] = request.body
            raise Reply(ETag='"1"')
        status = 200 if key in self.objects else 404
        date = formatdate(usegmt=True)
        raise Reply(self.objects.get(key, ""), status, ETag='"1"', Last_Modified=date)

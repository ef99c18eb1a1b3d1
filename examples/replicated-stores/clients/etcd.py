"""A long-lived client for etcd's JSON gateway. Its keys are base64, and so is any number of twelve digits."""

import json
import sys
from http.client import HTTPConnection, HTTPException

etcd = HTTPConnection("127.0.0.1", 2379, timeout=4)
for line in sys.stdin:
    request, operation, *value = line.split()
    try:
        if operation == "write":
            etcd.request("POST", "/v3/kv/put", json.dumps({"key": value[0].zfill(12)}))
        else:
            etcd.request("POST", "/v3/kv/range", json.dumps({"key": "AA==", "range_end": "AA=="}))
        response = etcd.getresponse()
        reply = json.load(response)
        if response.status != 200:
            raise ValueError(reply)
        print(request, "ok", *(int(pair["key"]) for pair in reply.get("kvs", [])), flush=True)
    except (OSError, HTTPException, ValueError) as error:
        etcd.close()
        print(request, "unknown", repr(error), flush=True)

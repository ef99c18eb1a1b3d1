"""Reads a JSON list of user data with cloud-init's own code, and prints what each comes to. It runs no part."""

import json
import logging
import sys
import tempfile

from cloudinit import handlers, helpers, user_data
from cloudinit.config import schema
from cloudinit.handlers.cloud_config import CloudConfigPartHandler


def outcome(text, paths):
    merger, others = CloudConfigPartHandler(paths), []

    def take(_, filename, payload, headers):
        kind = headers["Content-Type"]
        if kind in merger.list_types():
            merger.handle_part(None, kind, filename, payload, "always", headers)
        else:
            others.append([kind, payload.strip()])

    processor = user_data.UserDataProcessor(paths)
    processor._do_include = lambda urls, _: others.append(["include", urls.strip()])
    handlers.walk(processor.process(text), take, None)
    config = merger.cloud_buf or {}
    try:
        schema.validate_cloudconfig_schema(config, SCHEMA, strict=True)
        valid = True
    except schema.SchemaValidationError as error:
        valid = not error.has_errors()
    return {"config": config, "others": others, "valid": valid}


logging.disable()
SCHEMA = schema.get_schema()
with tempfile.TemporaryDirectory() as place:
    paths = helpers.Paths({"cloud_dir": place, "run_dir": place})
    json.dump([outcome(text, paths) for text in json.load(sys.stdin)], sys.stdout, default=repr)

"""Prints the keys of a cloud-config that cloud-init ignores or misreads, one on each line.

cloud-init applies a cloud-config even if it violates the schema, and its modules accept more than the schema does:
`permissions: 0644` works, although it is not a string. But they skip a misspelled key without a word, and then the
violation is the only sign of the loss. So a violation counts as a loss unless it is of a kind that is known to work.

This runs in the guest, with the guest's own schema. The argument is the path of the cloud-config.
"""

import importlib
import re
import sys
from typing import Any, Dict, Iterable, List

# Modules pass such values on as they are, or fail by themselves.
UNENFORCED_RULES = {"format", "pattern", "minItems", "minProperties", "uniqueItems"}
TRUE_WORDS = {"true", "yes", "on", "1"}
FALSE_WORDS = {"false", "no", "off", "0"}
# cloud-init leaves these options of useradd out unless they are strings.
STRING_ONLY_USER_KEYS = {
    "gecos",
    "homedir",
    "primary_group",
    "passwd",
    "shell",
    "expiredate",
    "inactive",
    "selinux_user",
}
# These keys of a user take both a string and a list.
STRING_OR_LIST_USER_KEYS = {"sudo", "groups", "ssh_authorized_keys", "ssh_import_id"}


def is_in_user(path: List[str]) -> bool:
    return path[:1] in (["users"], ["user"])


def is_converted(value: Any, expected_type: str, path: List[str]) -> bool:
    """Whether cloud-init understands a value that is not of the expected type."""
    if value in (None, "", [], {}):
        # There is no content to lose.
        return True
    if is_in_user(path) and path[-1] in STRING_ONLY_USER_KEYS:
        return False
    if is_in_user(path) and path[-1] in STRING_OR_LIST_USER_KEYS:
        return isinstance(value, (str, list))
    if expected_type == "boolean":
        word = str(value).lower()
        # Below the top level, modules tend to take any string for true, even "false".
        is_read_as_false = word in FALSE_WORDS and (len(path) == 1 or not value)
        return word in TRUE_WORDS or is_read_as_false
    if expected_type in ("integer", "number"):
        return str(value).isdigit()
    return expected_type == "string" and not isinstance(value, (list, dict))


def unknown_keys(error: Any, path: List[str]) -> List[str]:
    known = error.schema.get("properties", {})
    patterns = error.schema.get("patternProperties", {})
    unknown = []
    for key in map(str, error.instance):
        is_alias = is_in_user(path) and key.replace("-", "_") in known
        if key not in known and not is_alias and not any(re.search(pattern, key) for pattern in patterns):
            unknown.append(key)
    return unknown


def losses_of_best_alternative(error: Any) -> List[str]:
    alternatives: Dict[int, List[Any]] = {}
    for inner in error.context:
        alternatives.setdefault(inner.relative_schema_path[0], []).append(inner)
    if not all(losses(errors) for errors in alternatives.values()):
        return []
    # An alternative of the right type explains the problem better than "is not a string".
    for errors in alternatives.values():
        if not any(inner.validator == "type" and not inner.relative_path for inner in errors):
            return losses(errors)
    return losses(error.context[:1])


def losses_of(error: Any) -> List[str]:
    path = [str(step) for step in error.absolute_path]
    rule = error.validator
    if rule in ("oneOf", "anyOf"):
        return losses_of_best_alternative(error)
    if rule == "additionalProperties":
        # Unknown top-level keys often hold YAML anchors. The host has warned about them already.
        keys = unknown_keys(error, path) if path else []
        return [".".join(path + [key]) + ": unknown key" for key in keys]
    if rule == "type":
        types = error.validator_value if isinstance(error.validator_value, list) else [error.validator_value]
        is_applied = any(is_converted(error.instance, name, path) for name in types)
    elif rule == "enum" and path[-1] == "encoding":
        # write_files ignores the case, and warns about an encoding that it does not know.
        is_applied = True
    else:
        is_applied = rule in UNENFORCED_RULES
    return [] if is_applied else [".".join(path) + ": " + error.message]


def losses(errors: Iterable[Any]) -> List[str]:
    return [loss for error in errors for loss in losses_of(error)]


def main() -> None:
    # These come with cloud-init, so they are not there when this file is type-checked.
    schema = importlib.import_module("cloudinit.config.schema").get_schema()
    validator = importlib.import_module("jsonschema").Draft4Validator(schema)
    with open(sys.argv[1], "rb") as file:
        config = importlib.import_module("yaml").safe_load(file)
    for loss in losses(validator.iter_errors(config or {})):
        print(loss)


if __name__ == "__main__":
    main()

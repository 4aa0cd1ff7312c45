"""A mock of AWS: evaluates three-zones.yaml, and answers the calls of its machines.

Runs in the test's folder. `plan` prints what the test needs to boot the machines; `serve` answers
the AWS CLI as far as the template's role allows; `render ZONE...` prints the resources that a stack
would have in a region with these zones.
"""

import fnmatch
import json
import re
import secrets
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs

import yaml


def long_form(loader, name, node):
    """Reads `!Sub text` as {"Fn::Sub": "text"}."""
    is_list = isinstance(node, yaml.SequenceNode)
    value = loader.construct_sequence(node, deep=True) if is_list else node.value
    return {name if name in ("Ref", "Condition") else "Fn::" + name: value}


yaml.SafeLoader.add_multi_constructor("!", long_form)
TEMPLATE = yaml.safe_load(Path("deploy/aws/three-zones.yaml").read_text())
RESOURCES = TEMPLATE["Resources"]
PSEUDO = {"Region": "eu-west-1", "Partition": "aws", "AccountId": "1", "StackId": "stack"}
PSEUDO |= {"StackName": "hsm", "NoValue": None}
ZONES = sys.argv[2:] or ["eu-west-1a", "eu-west-1b", "eu-west-1c"]


def reference(name):
    """A resource's id is its name here."""
    if name.startswith("AWS::"):
        return PSEUDO[name[5:]]
    resource, _, attribute = name.partition(".")
    if resource in RESOURCES:
        assert exists(resource), f"{resource} is not created"
        return property_of(resource, attribute) if attribute == "AvailabilityZone" else name
    given = dict(line.split("=", 1) for line in Path("parameters").read_text().splitlines())
    assert given.keys() <= TEMPLATE["Parameters"].keys(), given
    parameter = TEMPLATE["Parameters"][name]
    value = given[name] if name in given else parameter["Default"]
    is_list = parameter["Type"] == "CommaDelimitedList"
    values = value.split(",") if is_list else [value]
    assert all(re.fullmatch(parameter.get("AllowedPattern", ".*"), item) for item in values), name
    return values if is_list else value


def exists(resource):
    condition = RESOURCES[resource].get("Condition")
    return condition is None or evaluate({"Condition": condition})


def evaluate(node):
    match node:
        case {"Ref": name} | {"Fn::GetAtt": name}:
            return reference(name)
        case {"Fn::Sub": [text, variables]}:
            own = evaluate(variables)
            return re.sub(r"\$\{(.*?)\}", lambda name: own.get(name[1]) or reference(name[1]), text)
        case {"Fn::Sub": text}:
            return evaluate({"Fn::Sub": [text, {}]})
        case {"Fn::Base64": text}:
            return evaluate(text)
        case {"Fn::GetAZs": _}:
            return ZONES
        case {"Fn::Select": [index, items]}:
            return evaluate(items)[index]
        case {"Fn::Join": [separator, items]}:
            return separator.join(evaluate(items))
        case {"Fn::If": [name, then, otherwise]}:
            return evaluate(then if evaluate({"Condition": name}) else otherwise)
        case {"Condition": name}:
            return evaluate(TEMPLATE["Conditions"][name])
        case {"Fn::Equals": [left, right]}:
            return evaluate(left) == evaluate(right)
        case {"Fn::Contains": [items, item]}:
            return item in evaluate(items)
        case {"Fn::EachMemberEquals": [items, item]}:
            return set(evaluate(items)) == {item}
        case {"Fn::Not": [operand]}:
            return not evaluate(operand)
        case {"Fn::And": operands}:
            return all(evaluate(operands))
        case {"Fn::Or": operands}:
            return any(evaluate(operands))
        case dict():
            return {key: evaluate(value) for key, value in node.items()}
        case list():
            return [item for item in map(evaluate, node) if item is not None]
    return node


def property_of(resource, name):
    return evaluate(RESOURCES[resource]["Properties"][name])


def of_type(kind):
    return [name for name, resource in RESOURCES.items() if resource["Type"] == kind]


def render():
    """Checks parameters, rules and references, and returns the properties of each resource."""
    for name in TEMPLATE["Parameters"]:
        reference(name)
    for rule in evaluate(TEMPLATE["Rules"]).values():
        for assertion in rule["Assertions"] if rule["RuleCondition"] else []:
            if not assertion["Assert"]:
                sys.exit(assertion["AssertDescription"])
    evaluate(TEMPLATE["Outputs"])
    created = {name: resource for name, resource in RESOURCES.items() if exists(name)}
    for resource in created.values():
        evaluate(resource.get("Metadata"))
        needs = resource.get("DependsOn", [])
        assert all(map(exists, needs if isinstance(needs, list) else [needs])), needs
    return {name: evaluate(resource.get("Properties", {})) for name, resource in created.items()}


def plan():
    render()
    machines = [property_of(name, "PrivateIpAddress") for name in of_type("AWS::EC2::Instance")]
    members = {"MachineGroup": machines, "BalancerGroup": ["10.77.0.1"], "SshGroup": []}
    rules = property_of("MachineGroup", "SecurityGroupIngress")
    rules += [
        evaluate(RESOURCES[name]["Properties"])
        for name in of_type("AWS::EC2::SecurityGroupIngress")
        if property_of(name, "GroupId") == "MachineGroup"
    ]
    return {
        "addresses": machines,
        "user-data": property_of("Launch", "LaunchTemplateData")["UserData"],
        "firewall": "".join(
            f"ip saddr {address} tcp dport {port} accept\n"
            for rule in rules
            for address in members[rule["SourceSecurityGroupId"]]
            for port in range(rule["FromPort"], rule["ToPort"] + 1)
        ),
        "health": [
            property_of(name, "HealthCheckPort") + property_of(name, "HealthCheckPath")
            for name in of_type("AWS::ElasticLoadBalancingV2::TargetGroup")
        ],
    }


class Refusal(Exception):
    """An AWS error. Its argument is the error's name."""


def permit(action, resource):
    for statement in property_of("Role", "Policies")[0]["PolicyDocument"]["Statement"]:
        patterns = statement["Resource"]
        patterns = patterns if isinstance(patterns, list) else [patterns]
        matches = any(fnmatch.fnmatch(resource, pattern) for pattern in patterns)
        if statement["Action"] == action and matches:
            return
    raise Refusal("AccessDeniedException")


class Aws(BaseHTTPRequestHandler):
    stored = {
        name: secrets.token_hex(property_of(name, "GenerateSecretString")["PasswordLength"] // 2)
        for name in of_type("AWS::SecretsManager::Secret")
        if "GenerateSecretString" in RESOURCES[name]["Properties"]
    }
    versions = {}

    def do_GET(self):
        permit("s3:GetObject", "arn:aws:s3:::" + self.path[1:])
        self.reply(200, Path("s3" + self.path).read_bytes())

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        try:
            if target := self.headers["X-Amz-Target"]:
                response = json.dumps(self.call(target.split(".")[1], json.loads(body)))
            else:
                response = self.signal({key: values[0] for key, values in parse_qs(body).items()})
            self.reply(200, response.encode())
        except Refusal as refusal:
            self.reply(400, json.dumps({"__type": str(refusal)}).encode())

    def call(self, action, request):
        if action == "GetParameter":
            permit("ssm:GetParameter", "arn:aws:ssm:eu-west-1:1:parameter/" + request["Name"])
            return {"Parameter": {"Value": property_of(request["Name"], "Value")}}
        name = request["SecretId"]
        permit("secretsmanager:" + action, name)
        if action == "PutSecretValue":
            version = name, request["ClientRequestToken"]
            if version not in self.versions:
                self.versions[version] = self.stored[name] = request["SecretString"]
            if self.versions[version] != request["SecretString"]:
                raise Refusal("ResourceExistsException")
            return {}
        if name not in self.stored:
            raise Refusal("ResourceNotFoundException")
        return {"SecretString": self.stored[name]}

    def signal(self, request):
        permit("cloudformation:" + request["Action"], request["StackName"])
        signal = f"{request['LogicalResourceId']} {request['Status']}"
        Path(request["UniqueId"] + ".signal").write_text(signal)
        return "<SignalResourceResponse/>"

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if sys.argv[1] == "plan":
    print(json.dumps(plan()))
elif sys.argv[1] == "render":
    print(json.dumps(render()))
else:
    HTTPServer(("10.77.0.1", 4566), Aws).serve_forever()

"""The secrets of a directory in use. None of them opens anything."""

VARIABLES = {"MY_API_KEY": "sk-madeup7f3a9c41d2e86b50aa17c3e9"}
PEM_BODY = "TWFkZSB1cCBmb3IgYSB0ZXN0LCBhbmQgbm90IGEga2V5IG9mIGFueXRoaW5nLi4u"
DROPPED = (".env", "credentials.json", "token.txt", "keys/deploy")
"""The files that the user drops into the working directory. Only some have the usual names of secrets."""
WRITTEN = ("settings.yaml", "launch.yaml", "signing.txt")
"""The names of the files that templates/secrets.py.jinja writes."""
VALUES = {"the value of MY_API_KEY": VARIABLES["MY_API_KEY"], "the private key": PEM_BODY}

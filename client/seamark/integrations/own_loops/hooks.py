"""The functions with which a fork server of any release runs a script. Their path must not change."""

from seamark._auto.install.script import running_script as running_script
from seamark._auto.loops.importing import with_hooks as with_hooks

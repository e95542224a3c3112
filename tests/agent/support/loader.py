"""The bundled agent, as a module. Tests use it because nodes run exactly this one file."""

from tests.agent.support.compiled_agent import compile_agent

SOURCE, CODE = compile_agent()
exec(CODE)  # noqa: S102 - our own file

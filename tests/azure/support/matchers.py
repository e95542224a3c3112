"""Predicates that select the requests to which a `Fault` applies."""

from tests.azure.support.fake_azure.model import is_poll


def match_put(fragment):
    """Return a predicate for PUT requests whose path contains `fragment`."""
    return lambda request: request.method == "PUT" and fragment in request.path.replace("%24", "$")


def is_mutation(request):
    return request.method != "GET" and not request.path.endswith("/token")


def is_delete(request):
    return request.method == "DELETE"


class NthMatch:
    """Match only the nth request that satisfies a predicate, by default the nth mutation."""

    def __init__(self, number, matches=is_mutation):
        self.number = number
        self.matches = matches

    def __call__(self, request):
        if not self.matches(request):
            return False
        self.number -= 1
        return self.number == 0


def match_any(_):
    return True


def is_arm_request(request):
    return request.path.startswith("/subscriptions/")


def is_blob_request(request):
    return request.path.startswith("/blob/")


def is_network_read(request):
    return request.method == "GET" and "/providers/Microsoft.Network/" in request.path


def is_operation_poll(request):
    return is_poll(request.path)

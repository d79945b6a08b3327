"""Single sign-on in several tabs of one browser, with the mock provider."""

import json
from collections.abc import Iterator
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
from playwright.sync_api import expect
from test_linking import portal_with


@pytest.fixture
def url(tmp_path) -> Iterator[str]:
    with portal_with(tmp_path, "") as portal:
        yield portal.url


def start(tab) -> dict:
    """Starts the tab's sign-in, and returns the request that the provider receives."""
    link = tab.get_by_role("link", name="Sign in with single sign-on")
    response = tab.request.get(link.evaluate("link => link.href"), max_redirects=0)
    tab.goto("about:blank")
    return dict(parse_qsl(urlsplit(response.headers["location"]).query))


def finish(tab, flow: dict, **parameters: str) -> None:
    claims = {"sub": "tabs", "preferred_username": "tabs", "groups": ["cv"], "nonce": flow["nonce"]}
    query = {"state": flow["state"], "code": json.dumps(claims)} | parameters
    tab.goto(f"{flow['redirect_uri']}?{urlencode(query)}")


def test_each_tab_reaches_its_own_page(url, guest):
    paths = ["jobs?q=a", "nodes", "usage", "pools"]
    first, second, refused, waiting = tabs = [guest.context.new_page() for _ in paths]
    for tab, path in zip(tabs, paths, strict=True):
        tab.goto(url + path)
    flows = [start(tab) for tab in (first, second, refused)]
    finish(refused, flows[2], error="access_denied")
    expect(refused.locator("main")).to_contain_text("access_denied")
    second_try = start(refused)
    finish(first, flows[0])
    finish(second, flows[1])
    finish(refused, second_try)
    for tab, path in zip(tabs, paths, strict=True):
        expect(tab).to_have_url(url + path)
        expect(tab.get_by_role("button", name="Sign out")).to_be_visible()
    finish(waiting, flows[0])
    expect(waiting.locator("main")).to_contain_text("began elsewhere")

"""The web console in a real browser.

A package, unlike other folders of tests: the browser is shared by the package. While it is open, Playwright's event
loop gets in the way of asynchronous tests.
"""

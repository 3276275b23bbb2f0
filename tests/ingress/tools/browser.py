"""Loads the site in Chromium, prints "connected", and checks on SIGTERM that its WebSocket still works: browser.py URL"""
import shutil
import signal
import sys
import threading

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.support.wait import WebDriverWait

TIMEOUT_SECONDS = 60


def await_echo(browser):
    before = browser.execute_script("return echoes")
    WebDriverWait(browser, TIMEOUT_SECONDS).until(lambda _: browser.execute_script("return echoes") > before, "the WebSocket is silent")


stopped = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())
options = webdriver.ChromeOptions()
options.binary_location = shutil.which("chromium")
for flag in ["headless=new", "disable-gpu", "disable-dev-shm-usage", "no-proxy-server", "disable-background-networking",
             "no-sandbox"]:  # Chromium's sandbox does not run as root
    options.add_argument(f"--{flag}")
with webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options) as browser:
    browser.get(sys.argv[1])
    assert browser.title == "Shop", browser.execute_script("return document.body.innerText")
    assert browser.execute_script("return [isSecureContext, performance.getEntries()[0].nextHopProtocol]") == [True, "h2"]
    await_echo(browser)
    print("connected", flush=True)
    stopped.wait()
    # The page never reconnects.
    await_echo(browser)
    print(browser.execute_script("return echoes"), "messages on one WebSocket")

# machines: n1 n2
# engines: embedded
# wants: docker
# packages: shiny-server
# Shiny Server is written in Node.js. It starts R for a guest book, which keeps its entries beside its code.
APPLICATION = """
ui <- function(request) {
  write(shiny::parseQueryString(request$QUERY_STRING)$name, "guests.txt", append = TRUE)
  shiny::pre(paste(readLines("guests.txt"), collapse = " "))
}
shiny::shinyApp(ui, function(input, output) {})
"""


def job(node, number):
    until_listening(node, 3838)
    page = node.succeed(f"curl -sS http://localhost:3838/book/?name=guest{number}", timeout=180)
    t.assertEqual(re.findall(r"guest\d", page), up_to(number, "guest{}"), page)


prepare(
    "install -d -o shiny /srv/shiny-server/book",
    f"echo {shlex.quote(APPLICATION)} > /srv/shiny-server/book/app.R",
    "systemctl restart shiny-server",
)
live("shiny-server", job)

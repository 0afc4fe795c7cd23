module waltool

go 1.27.0
